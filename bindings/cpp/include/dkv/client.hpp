// The client: what a program calls.
//
// It has one thread, which owns every socket. All calls may be made from any thread. Each hands an
// operation to that thread and gets a future. Sessions, retries, certificates and finding the
// leader are the thread's work; an application sees results, or one of two kinds of error.
#pragma once

#include <chrono>
#include <functional>
#include <future>
#include <string>
#include <variant>
#include <vector>

#include "dkv/answer.hpp"
#include "dkv/errors.hpp"
#include "dkv/lock.hpp"
#include "dkv/watch.hpp"

namespace dkv {

struct Options {
  // host:port of at least one node; the others are learned from it. Empty: those of the bundle.
  std::vector<std::string> endpoints = {};
  // Paths of the client's three files, or of the bundle (NAME.dkvkey) that holds them all. All four
  // empty: a cluster without encryption (`--insecure`). The files are read again when a node
  // refuses their old content. `bundle` may also be the text of a bundle.
  std::string trust = {};
  std::string certificate = {};
  std::string key = {};
  std::string bundle = {};
  std::string passphrase = {};  // of a key that is locked
  // How long a call may take, retries included, where it does not say. `max()`: for ever.
  Milliseconds timeout{5000};
};

// An argument of an operation. Bytes are a std::string, names of members and the like a Text. With
// nullptr an argument has its default.
struct Text {
  std::string text;
};
using Argument = std::variant<std::nullptr_t, bool, std::int64_t, std::string, Text>;
using Arguments = std::vector<Argument>;

// What an operation does decides when it may be sent again.
enum class Kind {
  read,      // changes nothing: after any attempt
  numbered,  // a write in the client's session, which executes it once: after any attempt
  change,    // any other change: only if a node says that it did nothing
};

struct CallOptions {
  std::optional<Milliseconds> timeout = {};
  std::optional<Kind> kind = {};  // by default that of the name; `change` if it is not known here
};

struct ReadOptions {
  bool serializable = false;  // what the asked node has: quicker, perhaps a little old
  std::int64_t revision = 0;  // as of this one, unless it is compacted; 0: now
  std::optional<Milliseconds> timeout = {};
};

struct PutOptions {
  // Only if the key's revision is this; 0: only if the key is absent.
  std::optional<std::int64_t> expected = {};
  std::int64_t lease = 0;   // the key ends with this lease; 0: the key loses the one that it has
  bool keep_lease = false;  // instead of `lease`; an absent key is ConditionFailed
  bool session = true;      // false: as `Kind::change`
  std::optional<Milliseconds> timeout = {};
};

struct EraseOptions {
  std::optional<std::int64_t> expected = {};  // only if the key's revision is this
  bool session = true;                        // false: as `Kind::change`
  std::optional<Milliseconds> timeout = {};
};

struct ListOptions {
  bool serializable = false;
  int page = 1000;                           // keys asked for at a time, 1 to 10,000
  bool keys_only = false;                    // values stay empty
  bool full = false;                         // items have their author
  std::int64_t revision = 0;                 // as of this one, unless it is compacted; 0: now
  std::string token = {};                    // continues a Listing that has ended early
  std::optional<Milliseconds> timeout = {};  // for all pages together
};

class Engine;

class Client {
 public:
  // Throws Rejected (code `credentials` or `bad_request`) if the files or options cannot be used.
  // Does not wait for a connection.
  explicit Client(const Options& options);
  // Fails the open futures, finishes releases, closes the session, and returns: within 1.5 s.
  // Leases and locks that outlive it are lost, and expire after their TTL; watches throw.
  // No thread may still be in one of its methods: first end a wait in `lock` by its stop token.
  ~Client();
  Client(const Client&) = delete;
  Client& operator=(const Client&) = delete;

  // Any operation of the protocol's page, also one that is newer than this library:
  // `call("member_add", {dkv::Text{"n4"}})`.
  Answer call(std::string name, Arguments arguments = {}, CallOptions options = {});

  // The key's new revision.
  std::int64_t put(std::string key, std::string value, PutOptions options = {});
  // Nothing if the key is absent.
  std::optional<Item> get(std::string key, ReadOptions options = {});
  // The revision of the deletion; 0 if the key was absent.
  std::int64_t erase(std::string key, EraseOptions options = {});
  // Every item of a range in the order of its keys, all of one revision. It is held in memory.
  Listing list(const Range& range = {}, ListOptions options = {});

  // Executes one branch as a whole. A compare that fails is no error: see `succeeded`.
  TxnResult txn(Txn txn, std::optional<Milliseconds> timeout = {});

  // The same, without waiting. At most 16,384 may be outstanding: beyond, the future holds a
  // Rejected with code `busy`. What is started together may be executed in any order.
  std::future<Answer> call_async(std::string name, Arguments arguments = {},
                                 CallOptions options = {});
  std::future<std::int64_t> put_async(std::string key, std::string value, PutOptions options = {});
  std::future<std::optional<Item>> get_async(std::string key, ReadOptions options = {});
  std::future<std::int64_t> erase_async(std::string key, EraseOptions options = {});
  std::future<TxnResult> txn_async(Txn txn, std::optional<Milliseconds> timeout = {});

  // Grants a lease, and renews it from now on. The cluster raises a TTL below 2 s to that.
  [[nodiscard]] Lease lease(Milliseconds ttl = std::chrono::seconds(10));

  // Begins to follow `dkv::key(...)`, `dkv::prefix(...)` or any other range. Throws Rejected if no
  // node answers within the client's timeout; later outages are waited out.
  [[nodiscard]] Watch watch(Range range, WatchOptions options = {});

  // Waits for a lock; waiters get it in the order in which they came. It is not reentrant.
  // Outages are waited out, unless no node has ever answered this client: then it throws Rejected.
  [[nodiscard]] Lock lock(const std::string& name, const LockOptions& options = {});
  // The same, but these give up and return nothing: when a stop is requested, after a time, or if
  // somebody else has the lock. In an outage they may be late by the client's timeout and a second.
  [[nodiscard]] std::optional<Lock> lock(const std::string& name, const LockOptions& options,
                                         std::stop_token stop);
  [[nodiscard]] std::optional<Lock> try_lock_for(const std::string& name, Milliseconds timeout,
                                                 const LockOptions& options = {},
                                                 std::stop_token stop = {});
  [[nodiscard]] std::optional<Lock> try_lock(const std::string& name,
                                             const LockOptions& options = {});
  // The key of a lock's holder, with its `value`, and its token as `created`; nothing if it is
  // free.
  std::optional<Item> holder(const std::string& name);

 private:
  class Contender;

  template <typename Value>
  std::future<Value> start(std::string name, Arguments arguments, const CallOptions& options,
                           std::function<Value(const Answer&)> read);

  Milliseconds timeout_;
  std::shared_ptr<Engine> engine_;
};

}  // namespace dkv
