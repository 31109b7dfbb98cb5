// Long polling for one watch. Each poll resumes from the previous cursor, on any node.
//
// The poller buffers events until their revision is complete. Once it has a cursor, it retries
// during outages. After the first `fetch`, only the engine thread accesses its state.
#pragma once

#include "engine.hpp"
#include "retry_log.hpp"

namespace dkv {

class Poller : public std::enable_shared_from_this<Poller> {
 public:
  using FetchResult = std::variant<std::vector<Event>, Failure>;
  using Callback = std::function<void(FetchResult)>;

  Poller(std::shared_ptr<Engine> engine, Range range, std::optional<std::int64_t> after,
         bool prev_kv = false);

  // Returns the arguments for the next `watch` request.
  Arguments arguments() const;
  // Consumes a `watch` result and returns the events of complete revisions. Throws
  // msgpack::type_error if the result is malformed.
  std::vector<Event> consume(const msgpack::object& result);
  // Returns the revision up to which all changes have been delivered.
  std::int64_t complete_revision() const { return complete_revision_; }

  // Polls until there are events or a failure that is not retried, then calls `callback` once,
  // unless cancelled. Any thread may call this, but only one fetch may be pending.
  void fetch(Callback callback, Milliseconds delay = {});
  // Stops polling permanently. Thread-safe.
  void cancel();

 private:
  void poll(Callback callback);
  void handle_outcome(const Message::Outcome& outcome, const Callback& callback);

  const std::shared_ptr<Engine> engine_;
  const Range range_;
  const std::optional<std::int64_t> after_;
  const bool prev_kv_;
  std::string cursor_;
  std::int64_t complete_revision_ = 0;
  std::vector<Event> partial_;
  std::weak_ptr<Message> current_poll_;
  RetryLog retry_log_{"continue a watch"};
  bool is_cancelled_ = false;
};

}  // namespace dkv
