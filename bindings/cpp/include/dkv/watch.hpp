// A watch: the changes of a range, each once and in order, whichever nodes fail meanwhile.
#pragma once

#include <iterator>
#include <memory>
#include <stop_token>

#include "dkv/txn.hpp"

namespace dkv {

// A change of a key; `key_revision` is when. A deletion has no value, `created` or `version`, and
// has a `lease` if the end of that lease caused it.
struct Event : Item {
  bool deleted = false;
  bool last = true;  // of its revision, or of the initial keys: now a mirror is consistent
  std::optional<Item> previous = {};  // what it replaced, if that was asked for
};

struct WatchOptions {
  std::optional<std::int64_t> after = {};  // begin after this revision, from 0; by default, now
  bool initial = false;                    // instead: first a put for each key that exists now
  bool previous = false;                   // events have the version that they replaced
  std::stop_token stop = {};               // a request to stop does what `Watch::stop` does
};

class Inbox;

// Made by `Client::watch`; a range of Events. It asks the cluster only when it has handed out all
// that it has, so a slow reader fills no memory.
//
// `next` and the iterator throw Compacted if changes that they have not told are no longer kept:
// begin anew, with `initial`. They throw Rejected if the right to read or the client is gone.
class Watch {
 public:
  Watch(Watch&&) noexcept = default;
  Watch& operator=(Watch&& other) noexcept;  // stops the one that it replaces
  ~Watch() { stop(); }

  // Waits for the next event. Nothing: the time is over, and no event is missed; or it was stopped.
  std::optional<Event> next(std::optional<Milliseconds> timeout = {});
  // Ends it for good, also while another thread waits in `next`. One that was moved from is
  // stopped.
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
  explicit Watch(std::shared_ptr<Inbox> inbox) : inbox_(std::move(inbox)) {}

  std::shared_ptr<Inbox> inbox_;
};

}  // namespace dkv
