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

namespace dkv {

using Milliseconds = std::chrono::milliseconds;

struct Options {
  // host:port of at least one node; the others are learned from it. Empty: those of the bundle.
  std::vector<std::string> endpoints = {};
  // Paths of the client's three files, or of the bundle (NAME.dkvkey) that holds them all. All four
  // empty: a cluster without encryption (`--insecure`).
  std::string trust = {};
  std::string certificate = {};
  std::string key = {};
  std::string bundle = {};
  std::string passphrase = {};  // of a key that is locked
  // How long a call may take, retries included, where it does not say. 1 ms to 10 minutes.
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
  std::optional<Milliseconds> timeout = {};
};

struct WriteOptions {
  // Only if the key's revision is this; 0: only if the key is absent.
  std::optional<std::int64_t> expected = {};
  bool session = true;  // false: as `Kind::change`
  std::optional<Milliseconds> timeout = {};
};

struct Item {
  std::string key;
  std::string value;
  std::int64_t key_revision = 0;
  std::int64_t created = 0;  // the revision at which the key was created
  std::int64_t version = 0;  // the number of puts since then, from 1
  std::string author = {};   // the certificate name that put it; empty in lists
};

// The keys from `start` on that are before `end`; empty: no end.
struct Range {
  std::string start = {};
  std::string end = {};
};
// All keys that begin with these bytes.
Range prefix(std::string bytes);

struct ListOptions {
  bool serializable = false;
  int page = 1000;                           // keys asked for at a time, 1 to 10,000
  bool keys_only = false;                    // values stay empty
  std::optional<Milliseconds> timeout = {};  // for all pages together
};

struct Listing {
  std::vector<Item> items;
  std::int64_t revision = 0;  // all of it is the store as of this revision
};

class Engine;

class Client {
 public:
  // Throws Rejected (code `credentials` or `bad_request`) if the files or options cannot be used.
  // Does not wait for a connection.
  explicit Client(const Options& options);
  // Ends every call that is under way, closes the session (at most half a second), and returns.
  ~Client();
  Client(const Client&) = delete;
  Client& operator=(const Client&) = delete;

  // Any operation of the protocol's page, also one that is newer than this library:
  // `call("member_add", {dkv::Text{"n4"}})`.
  Answer call(std::string name, Arguments arguments = {}, CallOptions options = {});

  // The key's new revision.
  std::int64_t put(std::string key, std::string value, WriteOptions options = {});
  // Nothing if the key is absent.
  std::optional<Item> get(std::string key, ReadOptions options = {});
  // The revision of the deletion; 0 if the key was absent.
  std::int64_t erase(std::string key, WriteOptions options = {});
  // Every item of a range in the order of its keys, all of one revision. It is held in memory.
  Listing list(const Range& range = {}, ListOptions options = {});

  // The same, without waiting. At most 16,384 may be outstanding: beyond, the future holds a
  // Rejected with code `busy`. What is started together may be executed in any order.
  std::future<Answer> call_async(std::string name, Arguments arguments = {},
                                 CallOptions options = {});
  std::future<std::int64_t> put_async(std::string key, std::string value,
                                      WriteOptions options = {});
  std::future<std::optional<Item>> get_async(std::string key, ReadOptions options = {});
  std::future<std::int64_t> erase_async(std::string key, WriteOptions options = {});

 private:
  template <typename Value>
  std::future<Value> start(std::string name, Arguments arguments, const CallOptions& options,
                           std::function<Value(const Answer&)> read);

  Milliseconds timeout_;
  std::unique_ptr<Engine> engine_;
};

}  // namespace dkv
