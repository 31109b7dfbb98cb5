// Leases that are kept alive automatically and revoked on destruction.
#pragma once

#include <future>
#include <memory>
#include <stop_token>

#include "dkv/txn.hpp"

namespace dkv {

class LeaseKeeper;

/// A lease, created by `Client::lease` and renewed by the client's background thread.
///
/// The lease counts as lost once 90% of the TTL has passed since the last acknowledged renewal was
/// sent, which is before it expires in the cluster. It is also lost if it is revoked or the client
/// is destroyed. A lost lease never recovers.
///
/// All methods are thread-safe. A moved-from lease, or a lease in a forked child, is not held.
class Lease {
 public:
  Lease(Lease&&) noexcept = default;
  Lease& operator=(Lease&& other) noexcept;  ///< Revokes the current lease first.
  ~Lease() { revoke(); }

  /// Returns the lease ID, for `PutOptions::lease` and `Do::put`.
  /// @throws LeaseLost If the lease was moved from.
  std::int64_t id() const;
  /// Returns the time for which the lease is guaranteed to stay valid, or 0 if it is not held.
  Milliseconds left() const noexcept;
  /// Returns whether the lease is still held, without contacting the cluster.
  bool is_held() const noexcept { return left().count() > 0; }
  /// @throws LeaseLost If the lease is not held.
  void check() const;

  /// Returns a future that receives the reason when the lease is lost or revoked.
  std::shared_future<std::string> lost() const;
  /// Returns a token that is stopped when the lease is lost or revoked. A std::stop_callback may
  /// run on the client's background thread, so it must not block, call the client or destroy it.
  std::stop_token stop_token() const;

  /// Revokes the lease and deletes its keys. Blocks for up to the client's timeout, or half a
  /// second if the lease is already lost.
  /// @return Whether the cluster confirmed the revocation. If not, the keys may remain for one TTL.
  bool revoke() noexcept;

 private:
  friend class Client;
  explicit Lease(std::shared_ptr<LeaseKeeper> keeper) : keeper_(std::move(keeper)) {}
  LeaseKeeper& keeper() const;

  std::shared_ptr<LeaseKeeper> keeper_;
};

}  // namespace dkv
