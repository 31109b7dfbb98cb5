// The events of a watch on their way from the engine's thread to the application's.
#pragma once

#include <condition_variable>
#include <deque>

#include "poller.hpp"

namespace dkv {

class Inbox : public std::enable_shared_from_this<Inbox> {
 public:
  // Hands out `first`, and then what the poller fetches.
  Inbox(std::shared_ptr<Engine> engine, std::shared_ptr<Poller> poller, std::vector<Event> first,
        std::stop_token stop);

  // As those of Watch.
  std::optional<Event> next(TimePoint deadline);
  void stop();

 private:
  void deliver(Poller::Fetched fetched);

  const std::shared_ptr<Engine> engine_;
  const std::shared_ptr<Poller> poller_;
  std::mutex mutex_;  // guards the next four
  std::deque<Event> events_;
  std::optional<Failure> failure_;
  bool is_fetching_ = false;
  bool is_stopped_ = false;
  std::condition_variable changed_;
  std::stop_callback<std::function<void()>> on_stop_;  // last: it may run at once
};

}  // namespace dkv
