#include "dkv/lease.hpp"

#include <format>

#include "lease_keeper.hpp"

namespace dkv {

Lease Client::lease(Milliseconds ttl) {
  // Create the Lease first, so that its destructor revokes a grant whose outcome is unknown.
  Lease lease(std::make_shared<LeaseKeeper>(engine_, timeout_));
  lease.keeper().begin(*this, [&] {
    return call("lease_grant", {lease.id(), ttl.count()}).result.as<std::int64_t>();
  });
  return lease;
}

Lease& Lease::operator=(Lease&& other) noexcept {
  if (this == &other) return *this;
  revoke();
  keeper_ = std::move(other.keeper_);
  return *this;
}

LeaseKeeper& Lease::keeper() const {
  if (!keeper_) throw LeaseLost("cannot use a moved-from Lease");
  return *keeper_;
}

std::int64_t Lease::id() const { return keeper().id; }

Milliseconds Lease::left() const noexcept { return keeper_ ? keeper_->left() : Milliseconds(0); }

void Lease::check() const {
  if (is_held()) return;
  throw LeaseLost(std::format("lease {:x} is not held: {}", id(), keeper().loss_reason()));
}

std::shared_future<std::string> Lease::lost() const { return keeper().lost(); }

std::stop_token Lease::stop_token() const { return keeper().stop_token(); }

bool Lease::revoke() noexcept { return !keeper_ || keeper_->revoke(); }

}  // namespace dkv
