#include "event_buffer.hpp"

#include <ranges>

#include "results.hpp"

namespace dkv {

EventBuffer::EventBuffer(std::shared_ptr<Engine> engine, std::shared_ptr<Poller> poller,
                         std::vector<Event> initial, std::stop_token stop)
    : engine_(std::move(engine)),
      poller_(std::move(poller)),
      events_(std::from_range, initial | std::views::as_rvalue),
      on_stop_(std::move(stop), [this] { this->stop(); }) {}

std::optional<Event> EventBuffer::next(TimePoint deadline) {
  if (engine_->is_forked()) throw Rejected(engine_->closed_failure());
  std::unique_lock lock(mutex_);
  while (!is_stopped_) {
    if (!events_.empty()) {
      auto event = std::move(events_.front());
      events_.pop_front();
      return event;
    }
    if (failure_) std::rethrow_exception(to_exception(*failure_));
    if (!std::exchange(is_fetching_, true)) {
      // The fetch continues even if this call times out.
      lock.unlock();
      poller_->fetch([weak = weak_from_this()](Poller::FetchResult fetched) {
        if (const auto self = weak.lock()) self->deliver(std::move(fetched));
      });
      lock.lock();
    } else if (changed_.wait_until(lock, deadline) == std::cv_status::timeout) {
      break;
    }
  }
  return std::nullopt;
}

void EventBuffer::deliver(Poller::FetchResult fetched) {
  const std::lock_guard lock(mutex_);
  is_fetching_ = false;
  if (auto* events = std::get_if<std::vector<Event>>(&fetched))
    std::ranges::move(*events, std::back_inserter(events_));
  else
    failure_ = std::get<Failure>(fetched);
  changed_.notify_all();
}

void EventBuffer::stop() {
  if (engine_->is_forked()) return;
  const std::lock_guard lock(mutex_);
  if (std::exchange(is_stopped_, true)) return;
  changed_.notify_all();
  poller_->cancel();
}

}  // namespace dkv
