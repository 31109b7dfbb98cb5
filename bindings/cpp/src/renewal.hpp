// The life of one lease: renewed on the engine's thread, until it is lost or revoked.
//
// The holder must give up before the cluster lets the lease expire. The cluster counts the TTL from
// the moment at which it took a renewal. So this counts from the moment before the last confirmed
// one was sent, and trusts only 90 % of the TTL, because clocks run at different speeds.
#pragma once

#include <condition_variable>

#include "engine.hpp"

namespace dkv {

// The time by a monotonic clock that also runs while the machine sleeps.
std::chrono::nanoseconds uptime();

class Renewal : public std::enable_shared_from_this<Renewal> {
 public:
  // Draws the id. `timeout` is the client's.
  Renewal(std::shared_ptr<Engine> engine, Milliseconds timeout);

  // Calls `grant`, which has the cluster grant the lease and returns its TTL in ms, and begins to
  // renew. Unless `grant` throws Rejected, the lease may exist, and `revoke` will end it.
  void begin(Client& kv, const std::function<std::int64_t()>& grant);

  // These from any thread.
  Milliseconds left() const;
  std::string why_not() const;
  // Stops the renewals and tells the application, unless that has happened.
  void lose(const std::string& why);
  // The same, and sends the revoke, unless that has happened.
  void end(const std::string& why);
  // Ends it and waits for the cluster's answer, at most for `patience`. True if it came.
  bool revoke(Milliseconds patience = Milliseconds::max()) noexcept;

  const std::int64_t id;
  std::string key;  // a lock's: it is deleted at the end, even if a put has taken its lease
  std::shared_future<std::string> lost() const { return lost_; }
  std::stop_token stop_token() const { return stop_.get_token(); }

 private:
  std::chrono::nanoseconds rest() const;
  void tick();
  void renewed(std::chrono::nanoseconds sent, const Message::Outcome& outcome);

  const std::shared_ptr<Engine> engine_;
  const Milliseconds timeout_;
  std::promise<std::string> losing_;
  const std::shared_future<std::string> lost_ = losing_.get_future().share();
  std::stop_source stop_;

  mutable std::mutex mutex_;  // guards all below
  std::condition_variable answered_;
  Milliseconds ttl_{0};
  std::chrono::nanoseconds sent_{0};  // when the last confirmed renewal was sent
  std::string why_not_ = "It was not renewed in time.";
  bool may_exist_ = false, is_renewing_ = false, is_lost_ = false, is_ended_ = false;
  int unanswered_ = 0;   // of the calls that end it
  bool failed_ = false;  // one of those
  TimePoint wait_until_ = {};
};

}  // namespace dkv
