// Transactions: a list of comparisons selects one of two branches, which executes atomically.
//
//     auto done = kv.txn({.when = {Compare::value("a") == "1", lock.fence()},
//                         .then = {Do::put("a", "2"), Do::add("changes")},
//                         .otherwise = {Do::get("a")}});
//     if (!done) std::println("{}", done.results[0].item()->value);
//
/// `when`, `then` and `otherwise` each hold at most 128 elements, and a branch may modify a key
/// only once. If an operation fails, nothing is applied and the error's `failure().txn_index` is
/// its index.
#pragma once

#include <chrono>
#include <functional>
#include <optional>
#include <variant>

#include "dkv/keys.hpp"
#include "dkv/response.hpp"

namespace dkv {

using Milliseconds = std::chrono::milliseconds;

/// A condition on a key, or on every key in a Range.
class Compare {
 public:
  using Keys = std::variant<std::string, Range>;

  /// The left-hand side of a comparison. Apply an operator to obtain a Compare.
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

  /// Compares the value. Always false for a missing key, even with !=.
  static Target<std::string> value(Keys keys) { return {"value", std::move(keys)}; }
  /// These compare the key's metadata, which is 0 for a missing key.
  static Target<std::int64_t> mod_revision(Keys keys) { return {"mod_revision", std::move(keys)}; }
  static Target<std::int64_t> create_revision(Keys keys) {
    return {"create_revision", std::move(keys)};
  }
  static Target<std::int64_t> version(Keys keys) { return {"version", std::move(keys)}; }
  static Target<std::int64_t> lease(Keys keys) { return {"lease", std::move(keys)}; }
  /// Compares the number of keys in a range, such as `dkv::prefix("jobs/")`.
  static Target<std::int64_t> count(Range range) { return {"count", std::move(range)}; }

  /// Returns a comparison that succeeds if both operands do.
  Compare operator&&(const Compare& other) const;

 private:
  friend class Do;
  Compare(const char* target, const char* relation,
          const std::variant<std::int64_t, std::string>& operand, const Keys& keys);
  std::size_t count_ = 1;
  std::string packed_;
};

class Result;

/// The result of a transaction. It is false if a comparison failed.
struct TxnResult {
  bool succeeded = false;       ///< True if `then` was executed, false if `otherwise` was.
  std::vector<Result> results;  ///< One result per operation of the executed branch.
  /// The revision of the writes, or the current revision if there were none.
  std::int64_t store_revision = 0;

  explicit operator bool() const noexcept { return succeeded; }
};

/// The result of one operation. Each factory of `Do` names the accessor to use; the other accessors
/// throw std::bad_variant_access.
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

/// An operation in a transaction. Reads see the earlier writes of the same transaction.
class Do {
 public:
  /// Writes `key` and attaches it to `lease` (0 for none). `Result::number()` is 1.
  static Do put(std::string key, std::string value, std::int64_t lease = 0);
  /// Deletes a key or a range. `Result::number()` is the number of deleted keys.
  /// @throws Rejected If the range lacks its end, as does `prefix("")`.
  static Do erase(std::string key);
  static Do erase(Range range);
  /// Like `erase`, for all keys from `start` to the end of the store.
  static Do erase_from(std::string start);
  /// Adds `by` to a decimal value; a missing key counts as 0. `Result::number()` is the sum.
  static Do add(std::string key, std::int64_t by = 1);
  /// Reads `key`. `Result::item()` is empty if the key does not exist.
  static Do get(std::string key);
  /// Reads `range`. `Result::listing()` is truncated at `limit` keys (at most 10,000) or about 1
  /// MiB.
  static Do list(Range range, int limit = 1000);
  /// Nests a transaction, up to 16 levels deep. `Result::txn()` is its result.
  /// @throws Rejected With code `txn_too_large` if it is nested more deeply.
  static Do txn(Txn txn);

 private:
  friend class Client;
  friend class QueueEntry;
  using Decoder = std::function<Result(const msgpack::object&, std::int64_t revision)>;

  static Do lease_grant(std::int64_t lease, Milliseconds ttl);
  /// Reads a lock's queue. `Result::number()` is the lease of the last contender created before the
  /// revision `before` (0 for any), or of the holder if `before` is empty. It is 0 if there is
  /// none.
  static Do lock_queue(std::string name, std::optional<std::int64_t> before);
  explicit Do(std::string packed);
  Do(std::string packed, bool writes, Decoder decode);

  std::string packed_;
  bool writes_;
  Decoder decode_;
  std::string body_;  ///< The encoded body, if this operation is a transaction.
  int depth_ = 0;     ///< The levels of transactions that it consists of.
};

/// Executes `then` if all comparisons in `when` succeed, and `otherwise` if not.
struct Txn {
  std::vector<Compare> when = {};
  std::vector<Do> then = {};
  std::vector<Do> otherwise = {};
};

}  // namespace dkv
