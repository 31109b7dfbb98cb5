#include "dkv/watch.hpp"

#include "inbox.hpp"

namespace dkv {
namespace {

// The keys of a range as of a revision, as puts.
std::vector<Event> state_of(Client& kv, const Range& range, std::int64_t revision) {
  std::vector<Event> events;
  if (revision == 0) return events;  // the store is empty, and 0 would mean "now"
  // After the longest key, `list` refuses the `end` of a single key.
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
    throw Rejected({.code = "bad_request", .words = "Give either `after` or `initial`."});
  if (options.after && (*options.after < 0 || *options.after == INT64_MAX))
    throw Rejected({.code = "bad_request", .words = "`after` must be a revision, or 0 for all."});
  for (;;) {
    const auto poller = std::make_shared<Poller>(engine_, range, options.after, options.previous);
    auto first = start<std::vector<Event>>(
                     "watch", poller->arguments(), {},
                     [poller](const Answer& answer) { return poller->take(answer.result); })
                     .get();
    try {
      if (options.initial) first = state_of(*this, range, poller->through());
    } catch (const Rejected& error) {  // the revision is in the future if the cluster is a new one
      if (error.code() == "compacted" || error.code() == "future_revision") continue;
      throw;
    }
    return Watch(std::make_shared<Inbox>(engine_, poller, std::move(first), options.stop));
  }
}

Watch& Watch::operator=(Watch&& other) noexcept {
  if (this == &other) return *this;
  stop();
  inbox_ = std::move(other.inbox_);
  return *this;
}

std::optional<Event> Watch::next(std::optional<Milliseconds> timeout) {
  return inbox_ ? inbox_->next(deadline_after(timeout)) : std::nullopt;
}

void Watch::stop() noexcept {
  try {
    if (inbox_) inbox_->stop();
  } catch (const std::bad_alloc&) {  // its poll keeps a place at the node until it is answered
  }
}

}  // namespace dkv
