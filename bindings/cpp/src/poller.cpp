#include "poller.hpp"

#include <ranges>

#include "results.hpp"

namespace dkv {
namespace {

// The wait is randomized so that watches started together do not poll in lockstep.
constexpr std::int64_t wait_ms_min = 12'000;
constexpr std::int64_t wait_ms_max = 20'000;
// Used to fetch the rest of a revision, which may be empty, and to obtain the first cursor quickly.
// Unlike a plain revision, a cursor lets the watch detect that the cluster was recreated. Also used
// after a failure, so that the log is up to date.
constexpr Milliseconds short_wait{10};
constexpr Milliseconds poll_timeout{5000};
constexpr std::size_t prev_kv_index = 9;

Milliseconds random_wait() {
  thread_local std::minstd_rand random{std::random_device{}()};
  return Milliseconds(std::uniform_int_distribution(wait_ms_min, wait_ms_max)(random));
}

Event read_event(const msgpack::object& change) {
  Event event{read_item(change)};
  const auto& parts = change.via.array;
  event.deleted = parts.ptr[1].is_nil();
  if (parts.size > prev_kv_index && !parts.ptr[prev_kv_index].is_nil())
    event.prev_kv = read_item(parts.ptr[prev_kv_index]);
  return event;
}

}  // namespace

Poller::Poller(std::shared_ptr<Engine> engine, Range range, std::optional<std::int64_t> after,
               bool prev_kv)
    : engine_(std::move(engine)),
      range_(std::move(range)),
      after_(after),
      prev_kv_(prev_kv) {}

Arguments Poller::arguments() const {
  const bool may_wait = !cursor_.empty() && partial_.empty() && !retry_log_.is_failing();
  const auto wait = may_wait ? random_wait() : short_wait;
  const auto revision = cursor_.empty() && after_ ? Argument(*after_ + 1) : nullptr;
  const auto cursor = cursor_.empty() ? nullptr : Argument(cursor_);
  return {range_.start, range_.end, revision, cursor,
          wait.count(), nullptr,    nullptr,  prev_kv_};
}

std::vector<Event> Poller::consume(const msgpack::object& result) {
  auto [changes, cursor, complete_revision] =
      elements<std::vector<msgpack::object>, std::string, std::int64_t>(result);
  // Decode first, so that an error leaves the state unchanged.
  auto arrived = changes | std::views::transform(read_event) | std::ranges::to<std::vector>();
  std::ranges::move(arrived, std::back_inserter(partial_));
  cursor_ = std::move(cursor);
  complete_revision_ = complete_revision;
  std::vector<Event> complete;
  for (auto& event : std::exchange(partial_, {}))
    (event.mod_revision <= complete_revision_ ? complete : partial_).push_back(std::move(event));
  for (std::size_t index = 1; index < complete.size(); ++index)
    complete[index - 1].last = complete[index - 1].mod_revision != complete[index].mod_revision;
  return complete;
}

void Poller::fetch(Callback callback, Milliseconds delay) {
  if (!engine_->schedule(Clock::now() + delay,
                         [self = shared_from_this(), callback] { self->poll(callback); }))
    callback(engine_->closed_failure());
}

void Poller::cancel() {
  engine_->schedule(Clock::now(), [self = shared_from_this()] {
    self->is_cancelled_ = true;
    if (const auto poll = self->current_poll_.lock()) self->engine_->cancel_poll(*poll);
  });
}

void Poller::poll(Callback callback) {
  if (is_cancelled_) return;
  current_poll_ = engine_->submit({"watch", arguments(), Kind::read, Clock::now() + poll_timeout,
                                   [self = shared_from_this(), callback](const auto& outcome) {
                                     self->handle_outcome(outcome, callback);
                                   }});
}

void Poller::handle_outcome(const Message::Outcome& outcome, const Callback& callback) {
  if (is_cancelled_) return;
  if (const auto* failure = std::get_if<Failure>(&outcome)) {
    // Without a cursor, a node could not tell whether the outage has ended in a rollback.
    if (!failure->is_outage() || cursor_.empty()) return callback(*failure);
    retry_log_.record_failure(*failure);
    return fetch(callback, retry_delay);
  }
  std::vector<Event> events;
  try {
    events = consume(std::get<Response>(outcome).result);
  } catch (const msgpack::type_error&) {
    return callback(bad_reply(Kind::read));
  }
  retry_log_.record_success();
  events.empty() ? poll(callback) : callback(std::move(events));
}

}  // namespace dkv
