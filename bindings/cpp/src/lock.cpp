// The lock recipe from docs/protocol.md. Each contender writes a key with its own lease, and the
// oldest key holds the lock. Each waiter watches only its predecessor, so a release wakes just one
// client (Hunt et al., "ZooKeeper", §2.4).
#include "dkv/lock.hpp"

#include "event_buffer.hpp"
#include "queue_entry.hpp"

namespace dkv {
namespace {

// After this timeout, the revocation continues in the background.
constexpr Milliseconds revoke_timeout{1000};
// A waiter rereads the queue at least this often, in case its own key was deleted.
constexpr Milliseconds queue_refresh_interval{10 * 60'000};

void check_name(const std::string& name) {
  if (name.empty())
    throw Rejected(Failure::not_applied("bad_request", "lock name must not be empty"));
}

}  // namespace

// One attempt to acquire a lock, with its own lease and key. A failed attempt removes its key.
class Client::Contender {
 public:
  Contender(Client& kv, const std::string& name, TimePoint deadline, std::stop_token stop)
      : kv_(kv),
        name_(name),
        deadline_(deadline),
        stop_(std::move(stop)),
        lease_(std::make_shared<LeaseKeeper>(kv.engine_, kv.timeout_)) {}

  ~Contender() {
    if (lease_.keeper_) lease_.keeper_->revoke(revoke_timeout);
  }

  // Returns std::nullopt on timeout or cancellation. Throws LeaseLost if the key left the queue.
  std::optional<LockGuard> contend(const LockOptions& options, RetryLog& retry_log) {
    std::optional read = enqueue(options);
    for (;; read.reset()) {
      try {
        if (!read) read = read_fenced();
        const auto predecessor = read->results.back().number();
        lease_.check();
        retry_log.record_success();
        if (!predecessor) {
          entry_->start_monitoring(read->store_revision);
          return LockGuard(std::move(lease_), entry_);
        }
        // Reread the queue afterwards: the predecessor may be a waiter that gave up, not the
        // holder.
        if (!should_give_up())
          wait_until_gone(contender_key(name_, predecessor), read->store_revision);
      } catch (const Rejected& error) {
        if (!error.is_outage() && error.code() != "compacted") throw;
        retry_log.record_failure(error.failure());
        std::this_thread::sleep_for(retry_delay);
      }
      if (should_give_up()) return std::nullopt;
      lease_.check();
    }
  }

  bool should_give_up() const { return stop_.stop_requested() || Clock::now() >= deadline_; }

 private:
  TxnResult enqueue(const LockOptions& options) {
    auto& keeper = lease_.keeper();
    keeper.key = contender_key(name_, keeper.id);
    TxnResult result;
    keeper.begin(kv_, [&] {
      const Txn join{.then = {Do::lease_grant(keeper.id, options.ttl),
                              Do::put(keeper.key, options.value, keeper.id),
                              Do::lock_queue(name_, 0)}};
      result = kv_.txn(join);
      return result.results.at(0).number();
    });
    entry_ =
        std::make_shared<QueueEntry>(kv_.engine_, lease_.keeper_, name_, result.store_revision);
    return result;
  }

  TxnResult read_fenced() {
    const Txn confirm{.when = {entry_->fence()},
                      .then = {Do::get(lease_.keeper().key), Do::lock_queue(name_, entry_->token)}};
    auto result = kv_.txn(confirm);
    if (!result.succeeded || !result.results.front().item())
      throw LeaseLost("the lock's key was deleted or detached from the lease");
    entry_->version = result.results.front().item()->version;
    return result;
  }

  void wait_until_gone(const std::string& predecessor, std::int64_t after) {
    Watch watch(std::make_shared<EventBuffer>(
        kv_.engine_, std::make_shared<Poller>(kv_.engine_, key(predecessor), after),
        std::vector<Event>(), stop_));
    const std::stop_callback on_loss(lease_.stop_token(), [&] { watch.stop(); });
    const auto until = std::min(deadline_, Clock::now() + queue_refresh_interval);
    while (const auto event = watch.buffer_->next(until))
      if (!is_contender(name_, *event)) return;
  }

  Client& kv_;
  const std::string& name_;
  const TimePoint deadline_;
  const std::stop_token stop_;
  Lease lease_;
  std::shared_ptr<QueueEntry> entry_;
};

std::optional<LockGuard> Client::try_acquire_for(const std::string& name, Milliseconds timeout,
                                                 const LockOptions& options, std::stop_token stop) {
  check_name(name);
  const auto deadline = deadline_after(timeout);
  // Checking first avoids a write when the lock is already held.
  if (timeout.count() <= 0 && holder(name)) return std::nullopt;
  RetryLog retry_log("acquire lock '" + name + "'");
  for (;; std::this_thread::sleep_for(retry_delay)) {
    Contender contender(*this, name, deadline, stop);
    try {
      return contender.contend(options, retry_log);
    } catch (const LeaseLost& error) {
      retry_log.record_failure(error.failure());  // Join the queue again with a new lease.
    } catch (const Uncertain& error) {
      if (error.code() == "bad_reply") throw;  // Another attempt would get the same reply.
      retry_log.record_failure(error.failure());
    } catch (const Rejected& error) {
      if (!error.is_outage() || !engine_->has_reached_a_node()) throw;
      retry_log.record_failure(error.failure());
    }
    if (contender.should_give_up()) return std::nullopt;
  }
}

LockGuard Client::acquire(const std::string& name, const LockOptions& options) {
  return acquire(name, options, {}).value();
}

std::optional<LockGuard> Client::acquire(const std::string& name, const LockOptions& options,
                                         std::stop_token stop) {
  return try_acquire_for(name, Milliseconds::max(), options, std::move(stop));
}

std::optional<LockGuard> Client::try_acquire(const std::string& name, const LockOptions& options) {
  return try_acquire_for(name, Milliseconds(0), options);
}

std::optional<Item> Client::holder(const std::string& name) {
  check_name(name);
  for (;;) {
    try {
      const auto read = txn({.then = {Do::lock_queue(name, std::nullopt)}});
      const auto lease = read.results.back().number();
      if (!lease) return std::nullopt;
      return get(contender_key(name, lease), {.revision = read.store_revision});
    } catch (const Compacted&) {
      // The revision was compacted between two reads, so start over.
    }
  }
}

const QueueEntry& LockGuard::entry() const {
  if (!entry_) throw LeaseLost("cannot use a moved-from LockGuard");
  return *entry_;
}

std::int64_t LockGuard::token() const { return entry().token; }

Compare LockGuard::fence() const { return entry().fence(); }

}  // namespace dkv
