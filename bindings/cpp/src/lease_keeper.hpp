// Keeps one lease alive on the engine thread until it is lost or revoked.
//
// The holder must consider the lease lost before the cluster expires it. The cluster counts the TTL
// from when it receives a renewal, so the client counts from when it sent the last acknowledged
// renewal. It relies on only 90% of the TTL, to allow for clock drift.
#pragma once

#include <condition_variable>

#include "engine.hpp"
#include "retry_log.hpp"

namespace dkv {

// Reads a monotonic clock that keeps running during system suspend.
std::chrono::nanoseconds uptime();

class LeaseKeeper : public std::enable_shared_from_this<LeaseKeeper> {
 public:
  // Generates a random lease ID. `timeout` is the client's default timeout.
  LeaseKeeper(std::shared_ptr<Engine> engine, Milliseconds timeout);

  // Calls `grant`, which must create the lease and return its TTL in ms, then starts renewing.
  // Unless `grant` throws Rejected, the lease may exist and `revoke` will remove it.
  void begin(Client& kv, const std::function<std::int64_t()>& grant);

  // The following methods are thread-safe.
  Milliseconds left() const;
  std::string loss_reason() const;
  // Stops renewing and notifies the application. Idempotent.
  void mark_lost(const std::string& reason);
  // Marks the lease as lost and sends the revocation without waiting. Idempotent.
  void start_revoke(const std::string& reason);
  // Revokes the lease, and returns whether the cluster confirmed that within `timeout`.
  bool revoke(Milliseconds timeout = Milliseconds::max()) noexcept;

  const std::int64_t id;
  // The lock key, if any. It is deleted on revocation even if a put has detached it from the lease.
  std::string key;
  std::shared_future<std::string> lost() const { return lost_; }
  std::stop_token stop_token() const { return stop_.get_token(); }

 private:
  // Returns the remaining validity. The caller must hold `mutex_`.
  std::chrono::nanoseconds remaining_locked() const;
  void tick();
  void handle_renewal(std::chrono::nanoseconds sent_at, const Message::Outcome& outcome);

  const std::shared_ptr<Engine> engine_;
  const Milliseconds timeout_;
  std::promise<std::string> lost_promise_;
  const std::shared_future<std::string> lost_ = lost_promise_.get_future().share();
  std::stop_source stop_;
  RetryLog retry_log_;  // Used only on the engine thread.

  mutable std::mutex mutex_;  // Guards all members below.
  std::condition_variable cleanup_done_;
  Milliseconds ttl_{0};
  std::chrono::nanoseconds renewed_at_{0};  // when the last confirmed renewal was sent
  std::string loss_reason_ = "the lease was not renewed in time";
  bool may_exist_ = false;
  bool is_renewing_ = false;
  bool is_lost_ = false;
  bool is_revoking_ = false;
  int pending_cleanups_ = 0;     // Revoke and delete requests in flight.
  bool cleanup_failed_ = false;  // Whether one of those requests failed.
  TimePoint wait_until_ = {};
};

}  // namespace dkv
