// The exception hierarchy. Applications must distinguish Rejected from Uncertain.
//
//     Error
//     ├── Rejected            the request was not applied, and never will be
//     │   ├── ConditionFailed   the key is not at the expected revision
//     │   ├── Compacted         the requested revision has been compacted
//     │   └── LeaseLost         a lease or a lock is no longer held
//     └── Uncertain           the request may have been applied, or may be applied later
#pragma once

#include <cstdint>
#include <optional>
#include <stdexcept>
#include <string>

namespace dkv {

/// The details of a failed request. The fields are named after the keys of the protocol's error
/// map. `applied` is "no", "yes" or "unknown"; `retry` is "never", "same", "later" or "other".
struct Failure {
  std::string code;
  std::string applied = "no";
  std::string retry = "never";
  std::string leader = {};  ///< The leader's name, if known.
  std::string message = {};  ///< For people. Match on `code` instead of parsing it.
  /// For `condition_failed`, the key's actual revision.
  std::optional<std::int64_t> mod_revision = {};
  /// The index of the failed operation in a transaction.
  std::optional<std::int64_t> txn_index = {};
  /// For `compacted`, the oldest revision that can be watched.
  std::optional<std::int64_t> oldest_revision = {};

  /// Creates a failure for a request that was not applied.
  static Failure not_applied(std::string code, std::string message, std::string retry = "never") {
    return {std::move(code), "no", std::move(retry), {}, std::move(message)};
  }

  /// Returns whether the failure is transient.
  bool is_outage() const noexcept {
    return retry == "same" || retry == "later" || retry == "other";
  }
};

/// The base class of all dkv exceptions.
class Error : public std::runtime_error {
 public:
  explicit Error(Failure failure)
      : std::runtime_error(failure.code + ": " + failure.message), failure_(std::move(failure)) {}

  const Failure& failure() const noexcept { return failure_; }
  const std::string& code() const noexcept { return failure_.code; }
  /// Returns whether the error is transient: the cluster is unreachable, leaderless or overloaded.
  bool is_outage() const noexcept { return failure_.is_outage(); }

 private:
  Failure failure_;
};

/// The request was not applied and never will be, so retrying it is safe.
class Rejected : public Error {
 public:
  using Error::Error;
};

/// The key is not at the expected revision. `mod_revision()` is its actual revision, or 0 if the
/// key does not exist.
class ConditionFailed : public Rejected {
 public:
  using Rejected::Rejected;
  std::int64_t mod_revision() const { return failure().mod_revision.value_or(0); }
};

/// The revision has been compacted, or the cluster has been recreated or rolled back. Read the
/// current state again. `failure().oldest_revision`, if set, is the oldest that can be watched.
class Compacted : public Rejected {
 public:
  using Rejected::Rejected;
};

/// A lease or a lock is no longer held. The code is `lease_lost`, and the message gives the reason.
class LeaseLost : public Rejected {
 public:
  explicit LeaseLost(std::string reason)
      : Rejected(Failure::not_applied("lease_lost", std::move(reason))) {}
};

/// The outcome of a write is unknown. Read the key before retrying, and note that the write may
/// still be applied after that read.
class Uncertain : public Error {
 public:
  using Error::Error;
};

}  // namespace dkv
