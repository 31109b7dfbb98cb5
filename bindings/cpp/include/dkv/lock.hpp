// Distributed locks with fencing tokens, compatible with dkv's clients in other languages.
#pragma once

#include "dkv/lease.hpp"

namespace dkv {

struct LockOptions {
  /// How long the lock stays held after its holder dies. The default outlasts a dkv failover.
  Milliseconds ttl = std::chrono::seconds(10);
  std::string value = {};  ///< Published through `Client::holder`, for example a leader's address.
};

class QueueEntry;

/// An acquired lock, created by `Client::acquire` and released on destruction.
///
/// The lock is lost if its lease is lost, or shortly after its key is deleted or detached from the
/// lease. The holder is not interrupted when that happens, so guard writes to dkv with `fence()`
/// and writes to other systems with `token()`.
class LockGuard : private Lease {
 public:
  /// Returns the fencing token, which is higher than that of every earlier holder. A protected
  /// resource should reject tokens below the highest that it has seen.
  /// @throws LeaseLost If the lock was moved from.
  std::int64_t token() const;
  /// Returns a comparison that succeeds only while this lock is held. Call it for each transaction.
  /// @throws LeaseLost If the lock was moved from.
  Compare fence() const;

  using Lease::check;
  using Lease::is_held;
  using Lease::left;
  using Lease::lost;
  using Lease::stop_token;

  /// Releases the lock. Blocks and returns like `Lease::revoke`.
  bool release() noexcept { return revoke(); }

 private:
  friend class Client;
  LockGuard(Lease lease, std::shared_ptr<QueueEntry> entry)
      : Lease(std::move(lease)), entry_(std::move(entry)) {}
  const QueueEntry& entry() const;

  std::shared_ptr<QueueEntry> entry_;
};

}  // namespace dkv
