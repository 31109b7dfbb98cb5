// What can go wrong, as two kinds that an application must tell apart.
//
//     Error
//     ├── Rejected            it did not happen, and will not
//     │   ├── ConditionFailed   the key is not at the expected revision
//     │   ├── Compacted         the history that it needs was deleted
//     │   └── LeaseLost         a lease or a lock is not held
//     └── Uncertain           it may have happened, or may yet
//
// This file owns the kinds. It knows nothing of sockets and attempts.
#pragma once

#include <cstdint>
#include <optional>
#include <stdexcept>
#include <string>

namespace dkv {

// What a node, or this library, says of a request that has no result. The strings are those of the
// protocol: `applied` is "no", "yes" or "unknown"; `retry` is "never", "same", "later" or "other".
struct Failure {
  std::string code;
  std::string applied = "no";
  std::string retry = "never";
  std::string leader = {};                        // the leader's name, or empty
  std::string words = {};                         // for a person; do not parse it
  std::optional<std::int64_t> key_revision = {};  // with condition_failed
  std::optional<std::int64_t> at = {};            // the refused operation of a transaction
  std::optional<std::int64_t> first = {};         // with compacted: where a watch can begin

  bool is_outage() const noexcept {
    return retry == "same" || retry == "later" || retry == "other";
  }
};

class Error : public std::runtime_error {
 public:
  explicit Error(Failure failure)
      : std::runtime_error(failure.code + ": " + failure.words), failure_(std::move(failure)) {}

  const Failure& failure() const noexcept { return failure_; }
  const std::string& code() const noexcept { return failure_.code; }
  // Whether the cause may pass by itself: no node or no leader answered, or they had too much work.
  bool is_outage() const noexcept { return failure_.is_outage(); }

 private:
  Failure failure_;
};

// It did not happen and will not. Doing it again is safe, if the code makes sense of that.
class Rejected : public Error {
 public:
  using Error::Error;
};

// Somebody was faster: the key is at `key_revision()` (0: absent). Read it and decide anew.
class ConditionFailed : public Rejected {
 public:
  using Rejected::Rejected;
  std::int64_t key_revision() const { return failure().key_revision.value_or(0); }
};

// The revision is no longer kept, or is of a cluster that was made anew. Read the present state
// again. `failure().first` is the first revision that can be watched.
class Compacted : public Rejected {
 public:
  using Rejected::Rejected;
};

// A lease or a lock is not held. The code is `lease_lost`, and the words say why.
class LeaseLost : public Rejected {
 public:
  explicit LeaseLost(std::string why) : Rejected({.code = "lease_lost", .words = std::move(why)}) {}
};

// It may have happened, or may yet. Read before you do it again; what a read does not show may
// still come.
class Uncertain : public Error {
 public:
  using Error::Error;
};

}  // namespace dkv
