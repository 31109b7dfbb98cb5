#include "dkv/watch.hpp"

#include "event_buffer.hpp"

namespace dkv {
namespace {

// Returns a put event for each key in the range at `revision`.
std::vector<Event> initial_events(Client& kv, const Range& range, std::int64_t revision) {
  std::vector<Event> events;
  // Use `get` for a single key: for a key of maximum length, `list` would reject the range end.
  if (!range.start.empty() && range.end == key(range.start).end) {
    if (auto item = kv.get(range.start, {.revision = revision})) events.push_back({*item});
    return events;
  }
  for (auto& item : kv.list(range, {.full = true, .revision = revision}).items)
    events.push_back({std::move(item), false, false});
  if (!events.empty()) events.back().last = true;
  return events;
}

}  // namespace

Watch Client::watch(Range range, WatchOptions options) {
  if (options.initial && options.after)
    throw Rejected(
        Failure::not_applied("bad_request", "`after` cannot be combined with `initial`"));
  if (options.after && (*options.after < 0 || *options.after == INT64_MAX))
    throw Rejected(Failure::not_applied(
        "bad_request",
        "`after` must be a revision from 0 to 2^63-2, not " + std::to_string(*options.after)));
  for (;;) {
    const auto poller = std::make_shared<Poller>(engine_, range, options.after, options.prev_kv);
    auto events = start<std::vector<Event>>("watch", poller->arguments(), {},
                                            [poller](const Response& response) {
                                              return poller->consume(response.result);
                                            })
                      .get();
    try {
      if (options.initial) events = initial_events(*this, range, poller->complete_revision());
    } catch (const Rejected& error) {
      // Start over after a compaction, or if the cluster was recreated with a lower revision.
      if (error.code() == "compacted" || error.code() == "future_revision") continue;
      throw;
    }
    return Watch(std::make_shared<EventBuffer>(engine_, poller, std::move(events), options.stop));
  }
}

Watch& Watch::operator=(Watch&& other) noexcept {
  if (this == &other) return *this;
  stop();
  buffer_ = std::move(other.buffer_);
  return *this;
}

std::optional<Event> Watch::next(std::optional<Milliseconds> timeout) {
  return buffer_ ? buffer_->next(deadline_after(timeout)) : std::nullopt;
}

void Watch::stop() noexcept {
  try {
    if (buffer_) buffer_->stop();
  } catch (const std::bad_alloc&) {
    // The poll could not be cancelled, so it keeps its slot on the node until it times out.
  }
}

}  // namespace dkv
