#include "renewal.hpp"

#include <ctime>

namespace dkv {
namespace {

using std::chrono::nanoseconds;

constexpr std::int64_t id_max = (std::int64_t{1} << 62) - 1;
constexpr int renewals_per_ttl = 3;
constexpr Milliseconds ttl_max = std::chrono::hours(24 * 365 * 100);  // more overflows nanoseconds
constexpr Milliseconds renew_timeout{5000};
constexpr Milliseconds tick_max{1000};      // timers stand still while the machine sleeps
constexpr Milliseconds revoke_lost{500};    // it expires soon anyway, and probably no node answers
constexpr Milliseconds revoke_max{60'000};  // for so long a revoke is repeated, within the TTL

std::int64_t draw_id() {
  std::random_device random;
  return std::uniform_int_distribution<std::int64_t>(1, id_max)(random);
}

}  // namespace

nanoseconds uptime() {
  timespec now{};
  clock_gettime(CLOCK_BOOTTIME, &now);
  return std::chrono::seconds(now.tv_sec) + nanoseconds(now.tv_nsec);
}

Renewal::Renewal(std::shared_ptr<Engine> engine, Milliseconds timeout)
    : id(draw_id()), engine_(std::move(engine)), timeout_(timeout) {}

// No other thread knows this object before the first tick.
void Renewal::begin(Client& kv, const std::function<std::int64_t()>& grant) {
  sent_ = uptime();
  may_exist_ = true;
  try {
    ttl_ = std::min(Milliseconds(grant()), ttl_max);
  } catch (const Rejected&) {
    may_exist_ = false;
    throw;
  }
  while (uptime() - sent_ > ttl_ / 2) {  // the grant took long, and the holder needs time
    sent_ = uptime();
    if (kv.call("renew", {id}).result == msgpack::object(0))
      throw LeaseLost("It expired before its grant was answered.");
  }
  if (!engine_->at(Clock::now(), [self = shared_from_this()] { self->tick(); }))
    throw Rejected(engine_->gone());
}

nanoseconds Renewal::rest() const {
  return is_lost_ ? nanoseconds(0) : std::max(sent_ + ttl_ * 9 / 10 - uptime(), nanoseconds(0));
}

Milliseconds Renewal::left() const {
  if (engine_->is_inherited()) return Milliseconds(0);
  const std::lock_guard lock(mutex_);
  return std::chrono::ceil<Milliseconds>(rest());
}

std::string Renewal::why_not() const {
  if (engine_->is_inherited()) return "It is the parent process's.";
  const std::lock_guard lock(mutex_);
  return why_not_;
}

void Renewal::tick() {
  std::unique_lock lock(mutex_);
  const auto now = uptime(), remaining = rest();
  // At multiples of the period, so that the leases of a client share a message.
  const nanoseconds period = ttl_ / renewals_per_ttl;
  const auto due = ((sent_ + retry_after) / period + 1) * period;
  const bool renews = now >= due && !std::exchange(is_renewing_, true);
  lock.unlock();
  if (remaining.count() == 0) return lose(why_not());
  const auto self = shared_from_this();
  if (renews)
    engine_->submit(
        {"renew", {id}, Kind::read, Clock::now() + renew_timeout, [self, now](const auto& outcome) {
           self->renewed(now, outcome);
         }});
  const auto next = std::min<nanoseconds>(
      {now < due ? due - now : nanoseconds(retry_after), remaining, tick_max});
  if (!engine_->at(Clock::now() + next, [self] { self->tick(); })) lose(engine_->gone().words);
}

void Renewal::renewed(nanoseconds sent, const Message::Outcome& outcome) {
  const auto* failure = std::get_if<Failure>(&outcome);
  if (failure && failure->code == "denied")
    return lose("Its renewal was denied. " + failure->words);
  const auto ttl = failure ? msgpack::object() : std::get<Answer>(outcome).result;
  if (ttl == msgpack::object(0)) return lose("It was revoked, or has expired.");
  const std::lock_guard lock(mutex_);
  is_renewing_ = false;
  // What `left` has once called lost stays so.
  if (ttl.type == msgpack::type::POSITIVE_INTEGER && rest().count() > 0) sent_ = sent;
}

void Renewal::lose(const std::string& why) {
  {
    const std::lock_guard lock(mutex_);
    if (std::exchange(is_lost_, true)) return;
    why_not_ = why;
  }
  losing_.set_value(why);  // first: a stop callback may read it
  stop_.request_stop();
}

void Renewal::end(const std::string& why) {
  Milliseconds repeat_for;
  bool was_held;
  {
    const std::lock_guard lock(mutex_);
    if (std::exchange(is_ended_, true)) return;
    was_held = rest().count() > 0;
    wait_until_ = deadline_after(was_held || ttl_.count() == 0 ? timeout_ : revoke_lost);
    unanswered_ = !may_exist_ ? 0 : key.empty() ? 1 : 2;
    repeat_for = std::max(timeout_, std::min(ttl_, revoke_max));
  }
  lose(was_held ? why : why_not());  // first: the holder gives up before another can have it
  if (!may_exist_) return;
  const auto done = [self = shared_from_this()](const Message::Outcome& outcome) {
    const auto* failure = std::get_if<Failure>(&outcome);
    const std::lock_guard lock(self->mutex_);
    if (failure && failure->code != "no_such_lease") self->failed_ = true;
    --self->unanswered_;
    self->answered_.notify_all();
  };
  const auto release = [&](const char* name, Argument what) {
    Message message(name, {std::move(what)}, Kind::numbered, deadline_after(repeat_for), done);
    message.releases = true;
    engine_->submit(std::move(message));
  };
  release("revoke", id);
  if (!key.empty()) release("delete", key);
}

bool Renewal::revoke(Milliseconds patience) noexcept {
  if (engine_->is_inherited()) return false;
  try {
    end("It was released.");
  } catch (const std::bad_alloc&) {  // it expires instead
    return false;
  }
  if (engine_->is_own_thread()) return false;
  std::unique_lock lock(mutex_);
  wait_until_ = std::min(wait_until_, deadline_after(patience));
  const auto until = wait_until_;
  return answered_.wait_until(lock, until, [&] { return unanswered_ == 0; }) && !failed_;
}

}  // namespace dkv
