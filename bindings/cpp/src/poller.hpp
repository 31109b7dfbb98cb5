// The polls of one watch: each continues with the cursor of the one before, at whichever node.
//
// Owns the cursor, and the events of a revision whose rest has not come yet. It repeats a poll
// until there are events, through every outage. After its first `fetch` it lives on the engine's
// thread.
#pragma once

#include "engine.hpp"

namespace dkv {

class Poller : public std::enable_shared_from_this<Poller> {
 public:
  using Fetched = std::variant<std::vector<Event>, Failure>;
  using Done = std::function<void(Fetched)>;

  Poller(std::shared_ptr<Engine> engine, Range range, std::optional<std::int64_t> after,
         bool previous = false);

  // The arguments of the next `watch`.
  Arguments arguments() const;
  // Takes its result, and returns the events of whole revisions. Throws msgpack::type_error.
  std::vector<Event> take(const msgpack::object& result);
  // All changes up to this revision were returned.
  std::int64_t through() const { return through_; }

  // From any thread, one at a time. Calls `done` once, unless it is cancelled first: with some
  // events, or with a failure that will not pass.
  void fetch(Done done, Milliseconds delay = {});
  // From any thread. For good.
  void cancel();

 private:
  void poll(Done done);
  void polled(const Message::Outcome& outcome, const Done& done);

  const std::shared_ptr<Engine> engine_;
  const Range range_;
  const std::optional<std::int64_t> after_;
  const bool previous_;
  std::string cursor_;
  std::int64_t through_ = 0;
  std::vector<Event> partial_;
  std::weak_ptr<Message> polling_;
  bool is_cancelled_ = false;
};

}  // namespace dkv
