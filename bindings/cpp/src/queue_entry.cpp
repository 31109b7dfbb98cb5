#include "queue_entry.hpp"

#include <charconv>

#include "results.hpp"

namespace dkv {
namespace {

constexpr Milliseconds monitor_delay{250};  // Locks that are held only briefly do not need a watch.
constexpr Milliseconds read_timeout{5000};
constexpr auto out_of_queue = "the lock's key was deleted or detached from the lease";
constexpr auto not_first = "an earlier holder or waiter has regained the lock, probably because "
                           "the cluster was restored from a backup or rolled back";

}  // namespace

std::string contender_key(const std::string& name, std::int64_t lease) {
  char digits[17];
  return name + '/' + std::string(digits, std::to_chars(digits, std::end(digits), lease, 16).ptr);
}

bool is_contender(const std::string& name, const Event& event) {
  return !event.deleted && event.lease != 0 && event.key == contender_key(name, event.lease);
}

QueueEntry::QueueEntry(std::shared_ptr<Engine> engine, std::shared_ptr<LeaseKeeper> keeper,
                       std::string name, std::int64_t token_)
    : token(token_),
      engine_(std::move(engine)),
      keeper_(std::move(keeper)),
      name_(std::move(name)) {}

Compare QueueEntry::fence() const {
  const auto& key = keeper_->key;
  return Compare::create_revision(key) == token && Compare::lease(key) == keeper_->id &&
         Compare::version(key) < version + 2;
}

void QueueEntry::start_monitoring(std::int64_t after) {
  poller_ = std::make_shared<Poller>(engine_, key(keeper_->key), after);
  on_lease_lost_.emplace(keeper_->stop_token(), [poller = poller_] { poller->cancel(); });
  fetch_events(monitor_delay);
}

void QueueEntry::fetch_events(Milliseconds delay) {
  poller_->fetch([self = shared_from_this()](const auto& fetched) { self->handle_events(fetched); },
                 delay);
}

void QueueEntry::handle_events(const Poller::FetchResult& fetched) {
  if (const auto* failure = std::get_if<Failure>(&fetched)) {
    if (failure->is_outage()) retry_log_.record_failure(*failure);
    if (failure->is_outage() || failure->code == "compacted") return read_queue();
    return keeper_->start_revoke("cannot watch the lock's key: " + failure->message);
  }
  for (const auto& event : std::get<std::vector<Event>>(fetched)) {
    // Revoke the lease, so that a later put cannot reattach the key and return it to the queue.
    if (!is_contender(name_, event)) return keeper_->start_revoke(out_of_queue);
    version = std::max(version.load(), event.version);
  }
  fetch_events({});
}

// Recovers from a failed watch. The fence detects whether the key left the queue in the meantime. A
// restore or a rollback may also have brought back an older contender, so the queue is read too.
void QueueEntry::read_queue() {
  if (keeper_->left().count() == 0) return;
  const Txn confirm{.when = {fence()},
                    .then = {Do::get(keeper_->key), Do::lock_queue(name_, token)}};
  const auto body = Do::txn(confirm).body_;
  engine_->submit(
      {"read_txn",
       {body},
       Kind::read,
       Clock::now() + read_timeout,
       [self = shared_from_this()](const auto& outcome) { self->handle_queue(outcome); }});
}

void QueueEntry::handle_queue(const Message::Outcome& outcome) {
  if (const auto* failure = std::get_if<Failure>(&outcome)) {
    if (!failure->is_outage())
      return keeper_->start_revoke("cannot read the lock's key: " + failure->message);
    retry_log_.record_failure(*failure);
    engine_->schedule(Clock::now() + monitor_delay,
                      [self = shared_from_this()] { self->read_queue(); });
    return;
  }
  try {
    const auto [succeeded, results, revision] =
        elements<bool, msgpack::object, std::int64_t>(std::get<Response>(outcome).result);
    if (!succeeded) return keeper_->start_revoke(out_of_queue);
    const auto [found, queue] = elements<msgpack::object, msgpack::object>(results);
    const auto item = read_get_result(keeper_->key, found);
    if (!item) throw msgpack::type_error();
    version = item->version;  // After a restore, the version can go down.
    const auto [length, first, predecessor] =
        elements<std::int64_t, std::int64_t, std::int64_t>(queue);
    if (predecessor) return keeper_->start_revoke(not_first);
    retry_log_.record_success();
    start_monitoring(revision);
  } catch (const msgpack::type_error&) {
    keeper_->start_revoke("cannot read the lock's key: " + bad_reply(Kind::read).message);
  }
}

}  // namespace dkv
