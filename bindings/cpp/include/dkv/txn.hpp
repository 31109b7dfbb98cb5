// Transactions: compares, and two branches of which one is executed as a whole.
//
//     auto done = kv.txn({.when = {Compare::value("a") == "1", lock.fence()},
//                         .then = {Do::put("a", "2"), Do::add("changes")},
//                         .otherwise = {Do::get("a")}});
//     if (!done.succeeded) std::cout << done.results[0].item()->value;
//
// A list has at most 128 elements, and a branch changes no key twice. If the node refuses one
// operation, nothing changes, and `failure().at` of the error is its place. A key in a compare may
// also be a Range: the compare must then hold for each key of it.
#pragma once

#include <chrono>
#include <functional>
#include <optional>
#include <variant>

#include "dkv/answer.hpp"
#include "dkv/keys.hpp"

namespace dkv {

using Milliseconds = std::chrono::milliseconds;

class Compare {
 public:
  using Keys = std::variant<std::string, Range>;

  // What is compared. One of the four operators makes a Compare of it.
  template <typename Operand>
  class Target {
   public:
    Compare operator==(const Operand& operand) const { return {name_, "=", operand, keys_}; }
    Compare operator!=(const Operand& operand) const { return {name_, "!=", operand, keys_}; }
    Compare operator<(const Operand& operand) const { return {name_, "<", operand, keys_}; }
    Compare operator>(const Operand& operand) const { return {name_, ">", operand, keys_}; }

   private:
    friend Compare;
    Target(const char* name, Keys keys) : name_(name), keys_(std::move(keys)) {}
    const char* name_;
    Keys keys_;
  };

  // Never holds for an absent key, not even with !=.
  static Target<std::string> value(Keys keys) { return {"value", std::move(keys)}; }
  // These are 0 for an absent key.
  static Target<std::int64_t> revision(Keys keys) { return {"revision", std::move(keys)}; }
  static Target<std::int64_t> created(Keys keys) { return {"created", std::move(keys)}; }
  static Target<std::int64_t> version(Keys keys) { return {"version", std::move(keys)}; }
  static Target<std::int64_t> lease(Keys keys) { return {"lease", std::move(keys)}; }
  // The number of keys that exist.
  static Target<std::int64_t> count(Keys keys) { return {"count", std::move(keys)}; }

  // Holds if both hold.
  Compare operator&&(const Compare& other) const;

 private:
  friend class Do;
  Compare(const char* target, const char* relation,
          const std::variant<std::int64_t, std::string>& operand, const Keys& keys);
  std::size_t count_ = 1;
  std::string packed_;
};

class Result;

struct TxnResult {
  bool succeeded = false;       // all compares held, and `then` was executed; else `otherwise`
  std::vector<Result> results;  // one for each operation of that branch
  std::int64_t revision = 0;    // of its changes; without changes, the present one
};

// What an operation of a branch returned. `Do` says which method applies; the others throw
// std::bad_variant_access.
class Result {
 public:
  using Value = std::variant<std::int64_t, std::optional<Item>, Listing, TxnResult>;
  explicit Result(Value value) : value_(std::move(value)) {}

  std::int64_t number() const { return std::get<std::int64_t>(value_); }
  const std::optional<Item>& item() const { return std::get<std::optional<Item>>(value_); }
  const Listing& listing() const { return std::get<Listing>(value_); }
  const TxnResult& txn() const { return std::get<TxnResult>(value_); }
  const Value& value() const { return value_; }

 private:
  Value value_;
};

struct Txn;

// An operation of a branch. Reads see the changes before them.
class Do {
 public:
  // `number()`: 1. The key ends with `lease`; 0: with none.
  static Do put(std::string key, std::string value, std::int64_t lease = 0);
  // `number()`: the deleted keys.
  static Do erase(std::string key);
  static Do erase(Range range);
  // `number()`: the sum. The value is decimal text; an absent key counts as 0.
  static Do add(std::string key, std::int64_t by = 1);
  // `item()`: nothing if the key is absent.
  static Do get(std::string key);
  // `listing()`: it ends early after `limit` keys (at most 10,000) or about 1 MiB.
  static Do list(Range range, int limit = 1000);
  // `txn()`. Transactions nest up to four levels.
  static Do txn(Txn txn);

 private:
  friend class Client;
  friend class Place;
  using Read = std::function<Result(const msgpack::object&, std::int64_t revision)>;

  static Do grant(std::int64_t lease, Milliseconds ttl);
  explicit Do(std::string packed);
  Do(std::string packed, bool writes, Read read);

  std::string packed_;
  bool writes_;
  Read read_;
  std::string body_;  // of a transaction
};

struct Txn {
  std::vector<Compare> when = {};
  std::vector<Do> then = {};
  std::vector<Do> otherwise = {};
};

}  // namespace dkv
