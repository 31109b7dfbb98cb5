// Passes watch events from the engine thread to the application.
#pragma once

#include <condition_variable>
#include <deque>

#include "poller.hpp"

namespace dkv {

class EventBuffer : public std::enable_shared_from_this<EventBuffer> {
 public:
  // Delivers the `initial` events first, then the events that `poller` fetches.
  EventBuffer(std::shared_ptr<Engine> engine, std::shared_ptr<Poller> poller,
              std::vector<Event> initial, std::stop_token stop);

  // These implement `Watch::next` and `Watch::stop`.
  std::optional<Event> next(TimePoint deadline);
  void stop();

 private:
  void deliver(Poller::FetchResult fetched);

  const std::shared_ptr<Engine> engine_;
  const std::shared_ptr<Poller> poller_;
  std::mutex mutex_;  // Guards the next four members.
  std::deque<Event> events_;
  std::optional<Failure> failure_;
  bool is_fetching_ = false;
  bool is_stopped_ = false;
  std::condition_variable changed_;
  // Declared last, because the callback may run during construction.
  std::stop_callback<std::function<void()>> on_stop_;
};

}  // namespace dkv
