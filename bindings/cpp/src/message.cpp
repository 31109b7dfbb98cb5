#include "message.hpp"

namespace dkv {
namespace {

constexpr std::size_t joined_bytes_max = 64 * 1024;
// A node refuses or shortens bulk deletes after 32,768 keys in one message; a lease has 4,096.
constexpr std::size_t bulk_deletes_max = 8;
constexpr Milliseconds joined_within{5};  // a call may end so much before its deadline
constexpr std::int64_t ttl_ms_max = 600'000;
constexpr int quick_retries = 3;
constexpr std::int64_t pause_ms_min = 20, pause_ms_max = 500;
constexpr std::size_t wait_ms_place = 4, keep_value_place = 5;

// Whether a node may refuse it among other writes. Bodies of transactions are not looked into.
bool is_alone(const std::string& name, const Arguments& arguments) {
  return name == "txn" || name == "copy" || (name == "put" && arguments.size() > keep_value_place);
}

Milliseconds wait_of(const std::string& name, const Arguments& arguments) {
  if (name != "watch" || arguments.size() <= wait_ms_place) return Milliseconds(0);
  const auto* ms = std::get_if<std::int64_t>(&arguments[wait_ms_place]);
  return Milliseconds(ms ? std::clamp<std::int64_t>(*ms, 0, ttl_ms_max) : 0);
}

}  // namespace

TimePoint deadline_after(std::optional<Milliseconds> timeout) {
  constexpr Milliseconds longest = std::chrono::hours(24 * 365 * 100);
  return Clock::now() + std::clamp(timeout.value_or(longest), Milliseconds(0), longest);
}

Message::Message(std::string name_, Arguments arguments, Kind kind_, TimePoint deadline_, Done done)
    : name(std::move(name_)),
      kind(kind_),
      alone(is_alone(name, arguments)),
      wait(wait_of(name, arguments)),
      deadline(deadline_ + wait),
      calls{std::move(done)} {
  arguments.insert(arguments.begin(), Text{name});
  operations = pack(arguments);
}

bool Message::join(Message& next) {
  const bool alike = name == next.name && kind == next.kind && releases == next.releases &&
                     (kind == Kind::numbered || name == "get" || name == "renew") &&
                     next.deadline >= deadline && next.deadline <= deadline + joined_within;
  const auto calls_max = name == "revoke" || name == "delete_range" ? bulk_deletes_max : joined_max;
  if (!alike || alone || next.alone || calls.size() == calls_max ||
      operations.size() + next.operations.size() > joined_bytes_max)
    return false;
  operations += next.operations;
  calls.push_back(std::move(next.calls[0]));
  ++unsettled;
  return true;
}

std::string Message::frame(std::uint64_t id, TimePoint now) const {
  const auto rest = std::chrono::duration_cast<Milliseconds>(deadline - now).count();
  Heading heading{.id = id, .ttl_ms = std::clamp<std::int64_t>(rest, 1, ttl_ms_max)};
  if (session) {
    heading.session = session->id;
    heading.first = first;
    heading.lowest = session->lowest();
  }
  return pack_message(heading, calls.size(), operations);
}

void Message::sent_as(std::uint64_t id, TimePoint now) {
  attempts.push_back(id);
  live = id;
  sent = now;
  ++doubtful;
  if (session) session->used = now;
}

Message::Verdict Message::refuse(std::uint64_t id, const Failure& failure) {
  last = failure;
  if (failure.applied == "no") --doubtful;
  if (live == id) live = 0;
  if (failure.applied == "yes") return Verdict::settled;
  if (live != 0) return Verdict::wait;
  if (session && doubtful == 0 && failure.code == "session_lost") {
    session.reset();  // no attempt has done anything: it may have a number in another session
    return Verdict::again;
  }
  const bool allowed = failure.is_outage();
  return allowed && (kind != Kind::change || doubtful == 0) ? Verdict::again : Verdict::settled;
}

Milliseconds Message::pause(std::minstd_rand& random) {
  const int slow = last.retry == "later" ? pauses : pauses - quick_retries;
  ++pauses;
  if (slow < 0) return Milliseconds(0);
  const auto whole = std::min(pause_ms_max, pause_ms_min << std::min(slow, 5));
  return Milliseconds(std::uniform_int_distribution<std::int64_t>(whole / 2, whole)(random));
}

Failure Message::outcome() const {
  Failure failure = last;
  if (kind == Kind::read || (doubtful == 0 && failure.applied != "yes")) {
    failure.applied = "no";
  } else if (failure.applied == "no") {
    failure.applied = "unknown";
    failure.words += " An earlier attempt may have been executed: read before you repeat it.";
  }
  return failure;
}

}  // namespace dkv
