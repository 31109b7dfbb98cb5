#include "place.hpp"

#include <charconv>

#include "results.hpp"

namespace dkv {
namespace {

constexpr Milliseconds guard_after{250};  // a lock that is held for less costs no poll
constexpr Milliseconds read_timeout{5000};
constexpr auto out_of_queue = "Its key was deleted, or taken from its lease.";
constexpr auto not_first = "An older contender is back in the queue, as after a restore.";

}  // namespace

std::string contender_key(const std::string& name, std::int64_t lease) {
  char digits[17];
  return name + '/' + std::string(digits, std::to_chars(digits, std::end(digits), lease, 16).ptr);
}

bool contends(const std::string& name, const Item& item) {
  return item.lease != 0 && item.key == contender_key(name, item.lease);
}

bool contends(const std::string& name, const Event& event) {
  return !event.deleted && contends(name, static_cast<const Item&>(event));
}

Place::Place(std::shared_ptr<Engine> engine, std::shared_ptr<Renewal> renewal, std::string name,
             std::int64_t token_)
    : token(token_),
      engine_(std::move(engine)),
      renewal_(std::move(renewal)),
      name_(std::move(name)) {}

Compare Place::fence() const {
  const auto& key = renewal_->key;
  return Compare::created(key) == token && Compare::lease(key) == renewal_->id &&
         Compare::version(key) < version + 2;
}

void Place::guard(std::int64_t after) {
  poller_ = std::make_shared<Poller>(engine_, key(renewal_->key), after);
  on_end_.emplace(renewal_->stop_token(), [poller = poller_] { poller->cancel(); });
  follow(guard_after);
}

void Place::follow(Milliseconds delay) {
  poller_->fetch([self = shared_from_this()](const auto& fetched) { self->changed(fetched); },
                 delay);
}

void Place::changed(const Poller::Fetched& fetched) {
  if (const auto* failure = std::get_if<Failure>(&fetched)) {
    if (failure->code == "compacted") return read_queue(name_ + '/');
    return renewal_->end("Its key cannot be watched. " + failure->words);
  }
  for (const auto& event : std::get<std::vector<Event>>(fetched)) {
    // The revoke is for a key that was only taken from its lease: no put may bring it back.
    if (!contends(name_, event)) return renewal_->end(out_of_queue);
    version = std::max(version.load(), event.version);
  }
  follow({});
}

// The changes are no longer kept. The fence tells whether there was a break among them.
// A restore may also have brought back an older contender, so this reads the queue from `start` on.
void Place::read_queue(std::string start) {
  if (renewal_->left().count() == 0) return;
  auto keys = prefix(name_ + '/');
  keys.start = std::move(start);
  const auto body =
      Do::txn({.when = {fence()}, .then = {Do::get(renewal_->key), Do::list(keys)}}).body_;
  engine_->submit({"read",
                   {body},
                   Kind::read,
                   Clock::now() + read_timeout,
                   [self = shared_from_this()](const auto& it) { self->found_page(it); }});
}

void Place::found_page(const Message::Outcome& outcome) {
  if (const auto* failure = std::get_if<Failure>(&outcome)) {
    if (!failure->is_outage()) return renewal_->end("Its key cannot be read. " + failure->words);
    engine_->at(Clock::now() + guard_after,
                [self = shared_from_this()] { self->read_queue(self->name_ + '/'); });
    return;
  }
  try {
    const auto [succeeded, results, revision] =
        elements<bool, msgpack::object, std::int64_t>(std::get<Answer>(outcome).result);
    if (!succeeded) return renewal_->end(out_of_queue);
    const auto [found, listed] = elements<msgpack::object, msgpack::object>(results);
    const auto item = read_found(renewal_->key, found);
    if (!item) throw msgpack::type_error();
    version = item->version;  // after a restore it may be lower than the known one
    const auto page = read_page(listed, revision);
    for (const auto& other : page.items)
      if (contends(name_, other) && other.created < token) return renewal_->end(not_first);
    if (!page.token.empty() && !page.items.empty()) return read_queue(page.items.back().key + '\0');
    guard(revision);
  } catch (const msgpack::type_error&) {
    renewal_->end("Its key cannot be read. " + bad_reply(Kind::read).words);
  }
}

}  // namespace dkv
