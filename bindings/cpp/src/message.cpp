#include "message.hpp"

#include <format>

namespace dkv {
namespace {

constexpr std::size_t batch_bytes_max = 64 * 1024;
// Batched calls share the earliest deadline, so a call may time out this much early.
constexpr Milliseconds batch_deadline_spread{5};
constexpr std::int64_t ttl_ms_max = 600'000;
constexpr int immediate_retries = 3;
constexpr std::int64_t backoff_ms_min = 20;
constexpr std::int64_t backoff_ms_max = 500;
constexpr std::size_t wait_ms_index = 4;
constexpr std::size_t ignore_value_index = 5;

// Returns whether a node may reject this operation in a batch. All transactions count, because
// their bodies are not inspected here.
bool needs_own_message(const std::string& name, const Arguments& arguments) {
  return name == "txn" || name == "copy" ||
         (name == "put" && arguments.size() > ignore_value_index);
}

Milliseconds poll_wait_of(const std::string& name, const Arguments& arguments) {
  if (name != "watch" || arguments.size() <= wait_ms_index) return Milliseconds(0);
  const auto* ms = std::get_if<std::int64_t>(&arguments[wait_ms_index]);
  return Milliseconds(ms ? std::clamp<std::int64_t>(*ms, 0, ttl_ms_max) : 0);
}

}  // namespace

TimePoint deadline_after(std::optional<Milliseconds> timeout) {
  constexpr Milliseconds longest = std::chrono::hours(24 * 365 * 100);
  return Clock::now() + std::clamp(timeout.value_or(longest), Milliseconds(0), longest);
}

Message::Message(std::string name_, Arguments arguments, Kind kind_, TimePoint deadline_,
                 Callback callback)
    : name(std::move(name_)),
      kind(kind_),
      must_send_alone(needs_own_message(name, arguments)),
      poll_wait(poll_wait_of(name, arguments)),
      deadline(deadline_ + poll_wait) {
  calls.push_back(std::move(callback));
  arguments.insert(arguments.begin(), Text{name});
  operations = pack(arguments);
}

bool Message::try_merge(Message& next) {
  const bool compatible = name == next.name && kind == next.kind && is_cleanup == next.is_cleanup &&
                          after_earlier_writes == next.after_earlier_writes &&
                          (kind == Kind::session_write || name == "get" || name == "lease_renew") &&
                          next.deadline >= deadline &&
                          next.deadline <= deadline + batch_deadline_spread;
  if (!compatible || must_send_alone || next.must_send_alone || calls.size() == batch_size_max ||
      operations.size() + next.operations.size() > batch_bytes_max)
    return false;
  operations += next.operations;
  calls.push_back(std::move(next.calls[0]));
  ++unsettled;
  return true;
}

std::string Message::frame(std::uint64_t id, TimePoint now) const {
  const auto remaining_ms = std::chrono::duration_cast<Milliseconds>(deadline - now).count();
  Header header{.id = id, .ttl_ms = std::clamp<std::int64_t>(remaining_ms, 1, ttl_ms_max)};
  if (session) {
    header.session = session->id;
    header.first_sequence = first_sequence;
    header.lowest_unacked = session->lowest_unacked();
  }
  return pack_message(header, calls.size(), operations);
}

void Message::record_attempt(std::uint64_t id, TimePoint now) {
  attempts.push_back(id);
  current_attempt = id;
  sent_at = now;
  ++uncertain_attempts;
  if (session) session->last_used = now;
}

void Message::leave_session() {
  session->unsettled.erase(first_sequence);
  session.reset();
}

Message::RetryDecision Message::record_failure(std::uint64_t id, const Failure& failure) {
  last_failure = failure;
  if (failure.applied == "no") --uncertain_attempts;
  if (current_attempt == id) current_attempt = 0;
  if (failure.applied == "yes") return RetryDecision::fail;
  if (current_attempt != 0) return RetryDecision::wait;
  if (session && uncertain_attempts == 0 && failure.code == "session_lost") {
    leave_session();  // No attempt was applied, so it is safe to retry in a new session.
    return RetryDecision::retry;
  }
  const bool retryable = failure.is_outage();
  return retryable && (kind != Kind::sessionless_write || uncertain_attempts == 0)
             ? RetryDecision::retry
             : RetryDecision::fail;
}

Milliseconds Message::next_backoff(std::minstd_rand& random) {
  const int exponent = last_failure.retry == "later" ? retries : retries - immediate_retries;
  ++retries;
  if (exponent < 0) return Milliseconds(0);
  const auto backoff_ms = std::min(backoff_ms_max, backoff_ms_min << std::min(exponent, 5));
  return Milliseconds(
      std::uniform_int_distribution<std::int64_t>(backoff_ms / 2, backoff_ms)(random));
}

std::string Message::describe_timeout() const {
  if (!timeout) return "request timed out";
  const std::chrono::duration<double> seconds = *timeout + poll_wait;
  return std::format("request timed out after {:g}s", seconds.count());
}

Failure Message::final_failure() const {
  Failure failure = last_failure;
  if (kind == Kind::read || (uncertain_attempts == 0 && failure.applied != "yes")) {
    failure.applied = "no";
  } else if (failure.applied == "no") {
    failure.applied = "unknown";
    failure.message += "; the write may or may not have been applied";
  }
  return failure;
}

}  // namespace dkv
