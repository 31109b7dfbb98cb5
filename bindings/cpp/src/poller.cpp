#include "poller.hpp"

#include "results.hpp"

namespace dkv {
namespace {

// Watches that began together must not all poll again at the same moment.
constexpr std::int64_t wait_ms_min = 12'000, wait_ms_max = 20'000;
// For the rest of a revision, which may have no more events in the range. And for the first cursor:
// a cluster that was made anew refuses a cursor, but takes a revision for one of its own.
constexpr Milliseconds short_wait{10};
constexpr Milliseconds poll_timeout{5000};
constexpr std::size_t previous_place = 9;

Milliseconds draw_wait() {
  thread_local std::minstd_rand random{std::random_device{}()};
  return Milliseconds(std::uniform_int_distribution(wait_ms_min, wait_ms_max)(random));
}

Event read_event(const msgpack::object& change) {
  Event event{read_item(change)};
  const auto& parts = change.via.array;
  event.deleted = parts.ptr[1].is_nil();
  if (parts.size > previous_place && !parts.ptr[previous_place].is_nil())
    event.previous = read_item(parts.ptr[previous_place]);
  return event;
}

}  // namespace

Poller::Poller(std::shared_ptr<Engine> engine, Range range, std::optional<std::int64_t> after,
               bool previous)
    : engine_(std::move(engine)), range_(std::move(range)), after_(after), previous_(previous) {}

Arguments Poller::arguments() const {
  const auto wait = cursor_.empty() || !partial_.empty() ? short_wait : draw_wait();
  const auto revision = cursor_.empty() && after_ ? Argument(*after_ + 1) : nullptr;
  const auto cursor = cursor_.empty() ? nullptr : Argument(cursor_);
  return {range_.start, range_.end, revision, cursor, wait.count(), nullptr, nullptr, previous_};
}

std::vector<Event> Poller::take(const msgpack::object& result) {
  auto [changes, cursor, through] =
      elements<std::vector<msgpack::object>, std::string, std::int64_t>(result);
  std::vector<Event> arrived;  // if one cannot be read, nothing here has changed
  std::ranges::transform(changes, std::back_inserter(arrived), read_event);
  std::ranges::move(arrived, std::back_inserter(partial_));
  cursor_ = std::move(cursor);
  through_ = through;
  std::vector<Event> whole;
  for (auto& event : std::exchange(partial_, {}))
    (event.key_revision <= through_ ? whole : partial_).push_back(std::move(event));
  for (std::size_t at = 1; at < whole.size(); ++at)
    whole[at - 1].last = whole[at - 1].key_revision != whole[at].key_revision;
  return whole;
}

void Poller::fetch(Done done, Milliseconds delay) {
  if (!engine_->at(Clock::now() + delay, [self = shared_from_this(), done] { self->poll(done); }))
    done(engine_->gone());
}

void Poller::cancel() {
  engine_->at(Clock::now(), [self = shared_from_this()] {
    self->is_cancelled_ = true;
    if (const auto poll = self->polling_.lock()) self->engine_->withdraw(*poll);
  });
}

void Poller::poll(Done done) {
  if (is_cancelled_) return;
  polling_ = engine_->submit(
      {"watch", arguments(), Kind::read, Clock::now() + poll_timeout,
       [self = shared_from_this(), done](const auto& outcome) { self->polled(outcome, done); }});
}

void Poller::polled(const Message::Outcome& outcome, const Done& done) {
  if (is_cancelled_) return;
  if (const auto* failure = std::get_if<Failure>(&outcome))
    return failure->is_outage() ? fetch(done, retry_after) : done(*failure);
  std::vector<Event> events;
  try {
    events = take(std::get<Answer>(outcome).result);
  } catch (const msgpack::type_error&) {
    return done(bad_reply(Kind::read));
  }
  events.empty() ? poll(done) : done(std::move(events));
}

}  // namespace dkv
