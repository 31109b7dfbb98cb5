// The recipe for locks of the protocol's page. Each contender puts a key with a lease of its own,
// and the oldest one holds the lock. Every other one watches only the key before its own, so a
// release wakes one client (Hunt et al., "ZooKeeper", §2.4).
#include "dkv/lock.hpp"

#include "inbox.hpp"
#include "place.hpp"

namespace dkv {
namespace {

constexpr Milliseconds withdraw_within{1000};    // then the client goes on with it alone
constexpr Milliseconds list_every{10 * 60'000};  // at the latest: the own key may be gone

Range keys_of(const std::string& name) {
  if (name.empty()) throw Rejected({.code = "bad_request", .words = "Give the lock a name."});
  return prefix(name + '/');
}

// The contenders, the oldest first, of a list that has begun with `page`.
std::vector<Item> queue_of(Client& kv, const std::string& name, Listing page) {
  if (!page.token.empty())
    std::ranges::move(kv.list(keys_of(name), {.full = true, .token = page.token}).items,
                      std::back_inserter(page.items));
  std::erase_if(page.items, [&](const Item& it) { return !contends(name, it); });
  std::ranges::stable_sort(page.items, {}, &Item::created);
  return std::move(page.items);
}

}  // namespace

// One attempt: one lease, and one place in the queue. Unless it wins, it leaves no key behind.
class Client::Contender {
 public:
  Contender(Client& kv, const std::string& name, TimePoint deadline, std::stop_token stop)
      : kv_(kv),
        name_(name),
        deadline_(deadline),
        stop_(std::move(stop)),
        lease_(std::make_shared<Renewal>(kv.engine_, kv.timeout_)) {}

  ~Contender() {
    if (lease_.renewal_) lease_.renewal_->revoke(withdraw_within);
  }

  // Nothing if it gave up. Throws LeaseLost if it has lost its place.
  std::optional<Lock> contend(const LockOptions& options) {
    std::optional page = enter(options);
    for (;; page.reset()) {
      try {
        if (!page) page = list_fenced();
        const auto queue = queue_of(kv_, name_, *page);
        const auto own = std::ranges::find(queue, lease_.renewal().key, &Item::key);
        if (own == queue.end()) throw LeaseLost("Its key has left the queue.");
        place_->version = own->version;
        lease_.check();
        if (own == queue.begin()) {
          place_->guard(page->revision);
          return Lock(std::move(lease_), place_);
        }
        // That it leaves proves nothing: it may have been a waiter that gave up.
        if (!gives_up()) wait_until_gone(std::prev(own)->key, page->revision);
      } catch (const Rejected& error) {
        if (!error.is_outage() && error.code() != "compacted") throw;
        std::this_thread::sleep_for(retry_after);
      }
      if (gives_up()) return std::nullopt;
      lease_.check();
    }
  }

  bool gives_up() const { return stop_.stop_requested() || Clock::now() >= deadline_; }

 private:
  Listing enter(const LockOptions& options) {
    auto& renewal = lease_.renewal();
    renewal.key = contender_key(name_, renewal.id);
    TxnResult done;
    renewal.begin(kv_, [&] {
      done = kv_.txn(
          {.then = {Do::grant(renewal.id, options.ttl),
                    Do::put(renewal.key, options.value, renewal.id), Do::list(keys_of(name_))}});
      return done.results.at(0).number();
    });
    place_ = std::make_shared<Place>(kv_.engine_, lease_.renewal_, name_, done.revision);
    return done.results.at(2).listing();
  }

  Listing list_fenced() {
    const auto done = kv_.txn({.when = {place_->fence()}, .then = {Do::list(keys_of(name_))}});
    if (!done.succeeded) throw LeaseLost("Its key has left the queue.");
    return done.results[0].listing();
  }

  void wait_until_gone(const std::string& ahead, std::int64_t after) {
    Watch watch(std::make_shared<Inbox>(kv_.engine_,
                                        std::make_shared<Poller>(kv_.engine_, key(ahead), after),
                                        std::vector<Event>(), stop_));
    const std::stop_callback on_loss(lease_.stop_token(), [&] { watch.stop(); });
    const auto until = std::min(deadline_, Clock::now() + list_every);
    while (const auto event = watch.inbox_->next(until))
      if (!contends(name_, *event)) return;
  }

  Client& kv_;
  const std::string& name_;
  const TimePoint deadline_;
  const std::stop_token stop_;
  Lease lease_;
  std::shared_ptr<Place> place_;
};

std::optional<Lock> Client::try_lock_for(const std::string& name, Milliseconds timeout,
                                         const LockOptions& options, std::stop_token stop) {
  const auto deadline = deadline_after(timeout);
  if (timeout.count() <= 0 && holder(name)) return std::nullopt;  // that costs no write
  for (;; std::this_thread::sleep_for(retry_after)) {
    Contender contender(*this, name, deadline, stop);
    try {
      return contender.contend(options);
    } catch (const LeaseLost&) {  // it queues again, with a new lease
    } catch (const Uncertain&) {
    } catch (const Rejected& error) {
      if (!error.is_outage() || !engine_->has_reached_a_node()) throw;
    }
    if (contender.gives_up()) return std::nullopt;
  }
}

Lock Client::lock(const std::string& name, const LockOptions& options) {
  return lock(name, options, {}).value();
}

std::optional<Lock> Client::lock(const std::string& name, const LockOptions& options,
                                 std::stop_token stop) {
  return try_lock_for(name, Milliseconds::max(), options, std::move(stop));
}

std::optional<Lock> Client::try_lock(const std::string& name, const LockOptions& options) {
  return try_lock_for(name, Milliseconds(0), options);
}

std::optional<Item> Client::holder(const std::string& name) {
  for (;;) {
    try {
      auto queue = queue_of(*this, name, list(keys_of(name), {.full = true}));
      return queue.empty() ? std::nullopt : std::optional(std::move(queue.front()));
    } catch (const Compacted&) {  // between two pages
    }
  }
}

const Place& Lock::place() const {
  if (!place_) throw LeaseLost("It was moved to another object.");
  return *place_;
}

std::int64_t Lock::token() const { return place().token; }

Compare Lock::fence() const { return place().fence(); }

}  // namespace dkv
