// A place in the queue of a lock, and the watch by which a holder learns that it has lost it.
//
// A contender is a key NAME/LEASE that has the lease after which it is named, in hex. A delete, or
// a put without that lease, takes it out of the queue. A later put brings it back with its old age,
// although another client may hold the lock by then. So a client has its place only while its key
// has been a contender without a break.
#pragma once

#include "poller.hpp"
#include "renewal.hpp"

namespace dkv {

std::string contender_key(const std::string& name, std::int64_t lease);
bool contends(const std::string& name, const Item& item);
// Whether the key is still a contender after this change.
bool contends(const std::string& name, const Event& event);

class Place : public std::enable_shared_from_this<Place> {
 public:
  Place(std::shared_ptr<Engine> engine, std::shared_ptr<Renewal> renewal, std::string name,
        std::int64_t token);

  // Holds only while the key has had no break. One put after `version` is harmless if the key still
  // has its lease, because leaving and coming back takes two.
  Compare fence() const;
  // Watches the key after a revision, on the engine's thread, and ends the lease at a break.
  void guard(std::int64_t after);

  const std::int64_t token;
  std::atomic<std::int64_t> version = 1;  // of the key: up to this one it had no break

 private:
  void follow(Milliseconds delay);
  void changed(const Poller::Fetched& fetched);
  void read_queue(std::string start);
  void found_page(const Message::Outcome& outcome);

  const std::shared_ptr<Engine> engine_;
  const std::shared_ptr<Renewal> renewal_;
  const std::string name_;
  std::shared_ptr<Poller> poller_;
  std::optional<std::stop_callback<std::function<void()>>> on_end_;  // cancels that poller
};

}  // namespace dkv
