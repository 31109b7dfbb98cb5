#include "lease_keeper.hpp"

#include <ctime>
#include <format>

namespace dkv {
namespace {

using std::chrono::nanoseconds;

constexpr std::int64_t id_max = (std::int64_t{1} << 62) - 1;
constexpr int renewals_per_ttl = 3;
// A longer TTL would overflow in nanoseconds.
constexpr Milliseconds ttl_max = std::chrono::hours(24 * 365 * 100);
constexpr Milliseconds renew_timeout{5000};
// Timers stop during system suspend, so check the clock at least this often.
constexpr Milliseconds tick_interval_max{1000};
// Wait only briefly to revoke a lost lease: it expires soon, and the cluster is probably
// unreachable.
constexpr Milliseconds lost_revoke_timeout{500};
// A revocation is retried for the lease's TTL, up to this limit.
constexpr Milliseconds revoke_retry_max{60'000};

std::int64_t random_id() {
  std::random_device random;
  return std::uniform_int_distribution<std::int64_t>(1, id_max)(random);
}

}  // namespace

nanoseconds uptime() {
  timespec now{};
  clock_gettime(CLOCK_BOOTTIME, &now);
  return std::chrono::seconds(now.tv_sec) + nanoseconds(now.tv_nsec);
}

LeaseKeeper::LeaseKeeper(std::shared_ptr<Engine> engine, Milliseconds timeout)
    : id(random_id()),
      engine_(std::move(engine)),
      timeout_(timeout),
      retry_log_(std::format("renew lease {:x}", id)) {}

// No locking is needed here, because no other thread sees this object before the first tick.
void LeaseKeeper::begin(Client& kv, const std::function<std::int64_t()>& grant) {
  renewed_at_ = uptime();
  may_exist_ = true;
  try {
    ttl_ = std::min(Milliseconds(grant()), ttl_max);
  } catch (const Rejected&) {
    may_exist_ = false;
    throw;
  }
  while (uptime() - renewed_at_ > ttl_ / 2) {
    // The request used up over half the TTL, so renew before handing out the lease.
    renewed_at_ = uptime();
    if (kv.call("lease_renew", {id}).result == msgpack::object(0))
      throw LeaseLost("the lease expired before the grant response arrived; use a longer TTL");
  }
  if (!engine_->schedule(Clock::now(), [self = shared_from_this()] { self->tick(); }))
    throw Rejected(engine_->closed_failure());
}

nanoseconds LeaseKeeper::remaining_locked() const {
  return is_lost_ ? nanoseconds(0)
                  : std::max(renewed_at_ + ttl_ * 9 / 10 - uptime(), nanoseconds(0));
}

Milliseconds LeaseKeeper::left() const {
  if (engine_->is_forked()) return Milliseconds(0);
  const std::lock_guard lock(mutex_);
  return std::chrono::ceil<Milliseconds>(remaining_locked());
}

std::string LeaseKeeper::loss_reason() const {
  if (engine_->is_forked()) return "the lease belongs to the parent process";
  const std::lock_guard lock(mutex_);
  return loss_reason_;
}

void LeaseKeeper::tick() {
  std::unique_lock lock(mutex_);
  const auto now = uptime();
  const auto remaining = remaining_locked();
  // Align renewals to multiples of the period, so that a client's renewals can be batched.
  const nanoseconds period = ttl_ / renewals_per_ttl;
  const auto due = ((renewed_at_ + retry_delay) / period + 1) * period;
  const bool should_renew = now >= due && !std::exchange(is_renewing_, true);
  lock.unlock();
  if (remaining.count() == 0) return mark_lost(loss_reason());
  const auto self = shared_from_this();
  if (should_renew)
    engine_->submit({"lease_renew",
                     {id},
                     Kind::read,
                     Clock::now() + renew_timeout,
                     [self, now](const auto& outcome) { self->handle_renewal(now, outcome); }});
  const auto next = std::min<nanoseconds>(
      {now < due ? due - now : nanoseconds(retry_delay), remaining, tick_interval_max});
  if (!engine_->schedule(Clock::now() + next, [self] { self->tick(); }))
    mark_lost(engine_->closed_failure().message);
}

void LeaseKeeper::handle_renewal(nanoseconds sent_at, const Message::Outcome& outcome) {
  const auto* failure = std::get_if<Failure>(&outcome);
  if (failure && failure->code == "denied")
    return mark_lost("cannot renew the lease: " + failure->message);
  const auto ttl = failure ? msgpack::object() : std::get<Response>(outcome).result;
  if (ttl == msgpack::object(0)) return mark_lost("the lease has expired or been revoked");
  if (left().count() > 0) {
    // A lease may not outlast a second attempt, so the time of the first one counts.
    if (failure)
      retry_log_.record_failure(*failure, Clock::now(), uptime() - sent_at);
    else
      retry_log_.record_success();
  }
  const std::lock_guard lock(mutex_);
  is_renewing_ = false;
  // A late response must not revive a lease that has already been reported as lost.
  if (ttl.type == msgpack::type::POSITIVE_INTEGER && remaining_locked().count() > 0)
    renewed_at_ = sent_at;
}

void LeaseKeeper::mark_lost(const std::string& reason) {
  {
    const std::lock_guard lock(mutex_);
    if (std::exchange(is_lost_, true)) return;
    loss_reason_ = reason;
  }
  lost_promise_.set_value(reason);  // Set this first, because a stop callback may read it.
  stop_.request_stop();
}

void LeaseKeeper::start_revoke(const std::string& reason) {
  Milliseconds retry_for;
  bool was_held;
  bool is_grant_uncertain;
  {
    const std::lock_guard lock(mutex_);
    if (std::exchange(is_revoking_, true)) return;
    was_held = remaining_locked().count() > 0;
    is_grant_uncertain = ttl_.count() == 0;  // Only the grant's response sets the TTL.
    wait_until_ = deadline_after(was_held || is_grant_uncertain ? timeout_ : lost_revoke_timeout);
    pending_cleanups_ = !may_exist_ ? 0 : key.empty() ? 1 : 2;
    retry_for = is_grant_uncertain ? revoke_retry_max : std::min(ttl_, revoke_retry_max);
    retry_for = std::max(timeout_, retry_for);
  }
  // Notify the holder before the revocation lets another client acquire the lock.
  mark_lost(was_held ? reason : loss_reason());
  if (!may_exist_) return;
  const auto on_complete = [self = shared_from_this()](const Message::Outcome& outcome) {
    const auto* failure = std::get_if<Failure>(&outcome);
    const std::lock_guard lock(self->mutex_);
    if (failure && failure->code != "lease_not_found") self->cleanup_failed_ = true;
    --self->pending_cleanups_;
    self->cleanup_done_.notify_all();
  };
  const auto release = [&](const char* name, Argument argument, bool after_earlier_writes = false) {
    Message message(name, {std::move(argument)}, Kind::session_write, deadline_after(retry_for),
                    on_complete);
    message.is_cleanup = true;
    message.after_earlier_writes = after_earlier_writes;
    engine_->submit(std::move(message));
  };
  // An uncertain grant may still be on its way. Once all earlier writes have ended, the revocation
  // acknowledges the grant's sequence number, which makes the cluster reject a late grant.
  release("lease_revoke", id, is_grant_uncertain);
  if (!key.empty()) release("delete", key);
}

bool LeaseKeeper::revoke(Milliseconds timeout) noexcept {
  if (engine_->is_forked()) return false;
  try {
    start_revoke("the lease was released");
  } catch (const std::bad_alloc&) {
    // The lease will expire on its own.
    return false;
  }
  if (engine_->is_engine_thread()) return false;
  std::unique_lock lock(mutex_);
  wait_until_ = std::min(wait_until_, deadline_after(timeout));
  const auto until = wait_until_;
  return cleanup_done_.wait_until(lock, until, [&] { return pending_cleanups_ == 0; }) &&
         !cleanup_failed_;
}

}  // namespace dkv
