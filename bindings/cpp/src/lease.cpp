#include "dkv/lease.hpp"

#include "renewal.hpp"

namespace dkv {

Lease Client::lease(Milliseconds ttl) {
  Lease lease(std::make_shared<Renewal>(engine_, timeout_));  // revokes after an uncertain grant
  lease.renewal().begin(
      *this, [&] { return call("grant", {lease.id(), ttl.count()}).result.as<std::int64_t>(); });
  return lease;
}

Lease& Lease::operator=(Lease&& other) noexcept {
  if (this == &other) return *this;
  revoke();
  renewal_ = std::move(other.renewal_);
  return *this;
}

Renewal& Lease::renewal() const {
  if (!renewal_) throw LeaseLost("It was moved to another object.");
  return *renewal_;
}

std::int64_t Lease::id() const { return renewal().id; }

Milliseconds Lease::left() const noexcept { return renewal_ ? renewal_->left() : Milliseconds(0); }

void Lease::check() const {
  if (!held()) throw LeaseLost(renewal().why_not());
}

std::shared_future<std::string> Lease::lost() const { return renewal().lost(); }

std::stop_token Lease::stop_token() const { return renewal().stop_token(); }

bool Lease::revoke() noexcept { return !renewal_ || renewal_->revoke(); }

}  // namespace dkv
