// A client's entry in a lock queue, and the watch that detects when the lock is lost.
//
// A contender is a key NAME/LEASE_ID (in hex) that is attached to that lease. Deleting the key or
// detaching it from the lease removes it from the queue. Reattaching it would restore its old
// position, although another client may hold the lock by then. An entry is therefore valid only if
// its key has never left the queue.
#pragma once

#include "lease_keeper.hpp"
#include "poller.hpp"

namespace dkv {

std::string contender_key(const std::string& name, std::int64_t lease);
// Whether the key is still a contender after this change.
bool is_contender(const std::string& name, const Event& event);

class QueueEntry : public std::enable_shared_from_this<QueueEntry> {
 public:
  QueueEntry(std::shared_ptr<Engine> engine, std::shared_ptr<LeaseKeeper> keeper, std::string name,
             std::int64_t token);

  // Returns a comparison that succeeds only if the key has never left the queue. It tolerates one
  // put after `version`, because detaching and reattaching the key takes two.
  Compare fence() const;
  // Watches the key after revision `after`, and revokes the lease if the key leaves the queue.
  void start_monitoring(std::int64_t after);

  const std::int64_t token;
  // The latest key version at which the entry is known to be valid.
  std::atomic<std::int64_t> version = 1;

 private:
  void fetch_events(Milliseconds delay);
  void handle_events(const Poller::FetchResult& fetched);
  void read_queue();
  void handle_queue(const Message::Outcome& outcome);

  const std::shared_ptr<Engine> engine_;
  const std::shared_ptr<LeaseKeeper> keeper_;
  const std::string name_;
  RetryLog retry_log_{"watch the key of lock '" + name_ + "'"};
  std::shared_ptr<Poller> poller_;
  std::optional<std::stop_callback<std::function<void()>>> on_lease_lost_;  // Cancels `poller_`.
};

}  // namespace dkv
