// A lock that is held, with its fencing token. It excludes the locks of dkv's other clients too.
#pragma once

#include "dkv/lease.hpp"

namespace dkv {

struct LockOptions {
  // So long after its holder has died the lock is free. 10 s get through failures of dkv's nodes.
  Milliseconds ttl = std::chrono::seconds(10);
  std::string value = {};  // what `Client::holder` tells others, such as a leader's address
};

class Place;

// Made by `Client::lock`, and released when it is destroyed. It is lost with its Lease, and a
// moment after somebody has deleted its key or taken the key from the lease. Nothing interrupts a
// holder that has lost it, or was paused: guard writes to dkv with `fence()`, and others with
// `token()`.
class Lock : private Lease {
 public:
  // Higher than that of every holder before. A resource refuses one below the highest it has seen.
  // Throws LeaseLost if the lock was moved from, as `fence` does.
  std::int64_t token() const;
  // Holds, at any revision, for at most one holder. Make a new one for each transaction.
  Compare fence() const;

  using Lease::check;
  using Lease::held;
  using Lease::left;
  using Lease::lost;
  using Lease::stop_token;

  // Lets the next one have it; see `Lease::revoke`.
  bool release() noexcept { return revoke(); }

 private:
  friend class Client;
  Lock(Lease lease, std::shared_ptr<Place> place)
      : Lease(std::move(lease)), place_(std::move(place)) {}
  const Place& place() const;

  std::shared_ptr<Place> place_;
};

}  // namespace dkv
