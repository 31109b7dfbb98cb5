// Watches deliver each change in a key range exactly once and in order, even across node failures.
#pragma once

#include <iterator>
#include <memory>
#include <stop_token>

#include "dkv/txn.hpp"

namespace dkv {

/// A change to a key. A deletion has no `value`, `create_revision` or `version`;
/// its `lease` is set if the key was deleted because that lease expired or was revoked.
struct Event : Item {
  bool deleted = false;
  /// Marks the last event of a revision or of the initial keys. A local cache is consistent here.
  bool last = true;
  std::optional<Item> prev_kv = {};  ///< The replaced item, if `WatchOptions::prev_kv` is set.
};

struct WatchOptions {
  std::optional<std::int64_t> after = {};  ///< Start after this revision. Default: the current one.
  /// Start with a put event for each existing key. Cannot be combined with `after`.
  bool initial = false;
  bool prev_kv = false;       ///< Include the replaced item in each event.
  std::stop_token stop = {};  ///< A stop request calls `Watch::stop`.
};

class EventBuffer;

/// An input range of Events, created by `Client::watch`.
///
/// The watch polls the cluster only when its buffer is empty, so a slow consumer does not increase
/// memory use. The iterator throws the same exceptions as `next`.
class Watch {
 public:
  Watch(Watch&&) noexcept = default;
  Watch& operator=(Watch&& other) noexcept;  ///< Stops the current watch first.
  ~Watch() { stop(); }

  /// Waits for the next event.
  /// @param timeout The maximum wait. Default: no limit. A timeout loses no events.
  /// @return The event, or std::nullopt on timeout or if the watch is stopped.
  /// @throws Compacted If undelivered changes were compacted. Start a new watch with `initial`.
  /// @throws Rejected If read permission is lost or the client is destroyed.
  std::optional<Event> next(std::optional<Milliseconds> timeout = {});
  /// Stops the watch permanently and wakes any thread blocked in `next`. A moved-from watch counts
  /// as stopped.
  void stop() noexcept;

  class iterator {
   public:
    using value_type = Event;
    using difference_type = std::ptrdiff_t;

    const Event& operator*() const { return *event_; }
    const Event* operator->() const { return &*event_; }
    iterator& operator++() {
      event_ = watch_->next();
      return *this;
    }
    void operator++(int) { ++*this; }
    bool operator==(std::default_sentinel_t) const { return !event_; }

   private:
    friend Watch;
    explicit iterator(Watch& watch) : watch_(&watch), event_(watch.next()) {}
    Watch* watch_;
    std::optional<Event> event_;
  };
  iterator begin() { return iterator(*this); }
  std::default_sentinel_t end() const { return {}; }

 private:
  friend class Client;
  explicit Watch(std::shared_ptr<EventBuffer> buffer) : buffer_(std::move(buffer)) {}

  std::shared_ptr<EventBuffer> buffer_;
};

}  // namespace dkv
