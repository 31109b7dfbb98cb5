// The dkv client.
//
// A background thread owns all sockets, and handles sessions, retries, authentication and leader
// discovery. Each call hands an operation to that thread and receives the result through a future.
#pragma once

#include <chrono>
#include <functional>
#include <future>
#include <string>
#include <variant>
#include <vector>

#include "dkv/errors.hpp"
#include "dkv/lock.hpp"
#include "dkv/response.hpp"
#include "dkv/watch.hpp"

namespace dkv {

/// Connection settings for a Client.
struct Options {
  /// The host:port of at least one node; the others are discovered. Default: the bundle's
  /// endpoints.
  std::vector<std::string> endpoints = {};
  /// Credentials: either the paths of the trust, certificate and key files, or a bundle
  /// (NAME.dkvkey) as a path or as text. The files are reloaded when they change.
  std::string trust = {};
  std::string certificate = {};
  std::string key = {};
  std::string bundle = {};
  std::string passphrase = {};  ///< Decrypts an encrypted key.
  /// Connect without credentials or encryption, to a cluster that runs with `--insecure`. Cannot be
  /// combined with credentials.
  bool insecure = false;
  /// The default timeout of a call, including retries. `Milliseconds::max()` disables it.
  Milliseconds timeout{5000};
};

/// Marks an argument as text, such as a member name. A plain std::string is sent as bytes.
struct Text {
  std::string text;
};
/// An argument of an operation. nullptr selects the argument's default.
using Argument = std::variant<std::nullptr_t, bool, std::int64_t, std::string, Text>;
using Arguments = std::vector<Argument>;

/// The kind of an operation, which determines when it is safe to retry.
enum class Kind {
  read,               ///< Has no side effects, so it can always be retried.
  session_write,      ///< Deduplicated by the client's session, so it can always be retried.
  sessionless_write,  ///< Retried only if a node reports that it was not applied.
};

struct CallOptions {
  std::optional<Milliseconds> timeout = {};
  /// Default: derived from the operation's name, or `sessionless_write` for an unknown operation.
  std::optional<Kind> kind = {};
};

struct ReadOptions {
  bool serializable = false;  ///< Read the node's local state: faster, but possibly stale.
  std::int64_t revision = 0;  ///< Read at this revision. 0 means the latest.
  std::optional<Milliseconds> timeout = {};
};

/// The revision that a key must have for a write to be applied. By default, nothing is checked.
class Expected {
 public:
  Expected() = default;
  Expected(std::int64_t mod_revision) : mod_revision_(mod_revision) {}
  // An empty optional usually stands for a missing key, so it must not turn the check off.
  // Compilers quote these lines in their error.
  Expected(std::optional<std::int64_t>) = delete;  // Pass `revision.value_or(0)`: 0 means absent.
  Expected(std::nullopt_t) = delete;  // Pass 0 if the key must not exist, or omit `expected`.

 private:
  friend class Client;
  Argument argument() const { return mod_revision_ ? Argument(*mod_revision_) : nullptr; }
  std::optional<std::int64_t> mod_revision_;
};

struct PutOptions {
  /// Write only if the key is at this revision. 0 requires that the key does not exist.
  Expected expected = {};
  std::int64_t lease = 0;  ///< Attach the key to this lease. 0 detaches it from its lease.
  /// Keep the key's current lease. Throws ConditionFailed if the key does not exist.
  bool ignore_lease = false;
  bool session = true;  ///< If false, send the put as `Kind::sessionless_write`.
  std::optional<Milliseconds> timeout = {};
};

struct EraseOptions {
  Expected expected = {};  ///< Delete only if the key is at this revision.
  bool session = true;  ///< If false, send the delete as `Kind::sessionless_write`.
  std::optional<Milliseconds> timeout = {};
};

struct ListOptions {
  bool serializable = false;
  int page_size = 1000;                      ///< Keys per request, from 1 to 10,000.
  bool keys_only = false;                    ///< Omit the values.
  bool full = false;                         ///< Include each item's author.
  std::int64_t revision = 0;                 ///< Read at this revision. 0 means the latest.
  std::string token = {};                    ///< The continuation token of a truncated Listing.
  std::optional<Milliseconds> timeout = {};  ///< The timeout for each page.
};

class Engine;

/// A thread-safe client for one cluster.
///
/// Any request throws Rejected if it was definitely not applied. A write throws Uncertain if its
/// outcome is unknown. The methods list only the more specific errors.
class Client {
 public:
  /// Creates a client without waiting for a connection.
  /// @param options Endpoints, credentials and the default timeout.
  /// @throws Rejected With code `credentials` or `bad_request` if the files or options are
  ///   missing or invalid.
  explicit Client(const Options& options);
  /// Fails pending futures, completes pending lease revocations and closes the session, within 1.5
  /// s.
  ///
  /// Leases and locks that outlive the client are lost and expire after their TTL; watches throw.
  /// No other thread may be inside a method, so first cancel a blocked `acquire` by its stop token.
  ~Client();
  Client(const Client&) = delete;
  Client& operator=(const Client&) = delete;

  /// Executes any protocol operation, for example `call("member_add", {dkv::Text{"n4"}})`.
  /// @param name The operation's name in docs/protocol.md. It may be newer than this library.
  /// @param arguments The operation's positional arguments.
  /// @param options The timeout and the retry behaviour.
  /// @return The undecoded response.
  Response call(std::string name, Arguments arguments = {}, CallOptions options = {});

  /// Writes a key.
  /// @param key The key, as bytes.
  /// @param value The value, as bytes.
  /// @param options The expected revision, lease and timeout.
  /// @return The key's new `mod_revision`.
  /// @throws ConditionFailed If the key is not at `options.expected`.
  Written put(std::string key, std::string value, PutOptions options = {});
  /// Reads a key.
  /// @param key The key, as bytes.
  /// @param options The consistency, revision and timeout.
  /// @return The item, or std::nullopt if the key does not exist.
  /// @throws Compacted If `options.revision` has been compacted.
  std::optional<Item> get(std::string key, ReadOptions options = {});
  /// Deletes a key.
  /// @param key The key, as bytes.
  /// @param options The expected revision and timeout.
  /// @return A result that is false if the key did not exist.
  /// @throws ConditionFailed If the key is not at `options.expected`.
  Deleted erase(std::string key, EraseOptions options = {});
  /// Reads all keys in a range into memory, at a single revision.
  /// @param range The keys to read. Default: all keys.
  /// @param options The consistency, page size, revision and timeout.
  /// @return The items, sorted by key.
  /// @throws Compacted If the revision is compacted before the last page is read.
  Listing list(const Range& range = {}, ListOptions options = {});

  /// Executes a transaction atomically.
  /// @param txn The comparisons and the two branches.
  /// @param timeout Default: the client's timeout.
  /// @return The results. A failed comparison is not an error, but makes them false.
  TxnResult txn(Txn txn, std::optional<Milliseconds> timeout = {});

  /// Asynchronous variants of the methods above. The future holds the result or the exception.
  ///
  /// Concurrent calls may execute in any order. Beyond 16,384 outstanding calls, the future holds
  /// Rejected with code `busy`.
  std::future<Response> call_async(std::string name, Arguments arguments = {},
                                   CallOptions options = {});
  std::future<Written> put_async(std::string key, std::string value, PutOptions options = {});
  std::future<std::optional<Item>> get_async(std::string key, ReadOptions options = {});
  std::future<Deleted> erase_async(std::string key, EraseOptions options = {});
  std::future<TxnResult> txn_async(Txn txn, std::optional<Milliseconds> timeout = {});

  /// Grants a lease and keeps it alive in the background.
  /// @param ttl The time to live. The cluster enforces a minimum of 2 s.
  /// @return The lease, which is revoked when it is destroyed.
  /// @throws LeaseLost If the lease expired before the response arrived.
  [[nodiscard]] Lease lease(Milliseconds ttl = std::chrono::seconds(10));

  /// Starts watching a range of keys.
  /// @param range `dkv::key(...)`, `dkv::prefix(...)` or any other range.
  /// @param options Where to start, and what events contain.
  /// @return The watch. Once started, it keeps retrying during outages.
  /// @throws Rejected If no node responds within the client's timeout.
  [[nodiscard]] Watch watch(Range range, WatchOptions options = {});

  /// Blocks until a lock is acquired, retrying during outages. Locks are FIFO and not reentrant.
  /// @param name The lock's name. Its keys are stored under `name/`.
  /// @param options The TTL and the value to publish.
  /// @return The lock, which is released when it is destroyed.
  /// @throws Rejected If the name is empty, access is denied, or the client has never reached a
  ///   node.
  [[nodiscard]] LockGuard acquire(const std::string& name, const LockOptions& options = {});
  /// Like `acquire`, but returns std::nullopt when `stop` is requested. During an outage this
  /// method and the `try_` variants can return late, by up to the client's timeout plus 1 s.
  [[nodiscard]] std::optional<LockGuard> acquire(const std::string& name,
                                                 const LockOptions& options, std::stop_token stop);
  /// Like `acquire`, but returns std::nullopt after `timeout` or when `stop` is requested.
  [[nodiscard]] std::optional<LockGuard> try_acquire_for(const std::string& name,
                                                         Milliseconds timeout,
                                                         const LockOptions& options = {},
                                                         std::stop_token stop = {});
  /// Like `acquire`, but returns std::nullopt if the lock is already held.
  [[nodiscard]] std::optional<LockGuard> try_acquire(const std::string& name,
                                                     const LockOptions& options = {});
  /// Looks up the current holder of a lock.
  /// @param name The lock's name.
  /// @return The holder's item, whose `create_revision` is the fencing token, or std::nullopt if
  ///   the lock is free.
  std::optional<Item> holder(const std::string& name);

 private:
  class Contender;

  template <typename Value>
  std::future<Value> start(std::string name, Arguments arguments, const CallOptions& options,
                           std::function<Value(const Response&)> decode);

  Milliseconds timeout_;
  std::shared_ptr<Engine> engine_;
};

}  // namespace dkv
