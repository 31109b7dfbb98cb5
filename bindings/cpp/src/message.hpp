// A request message and its retry state. A message holds one operation, or a batch of concurrent
// operations with the same name.
//
// The outcome depends on all attempts: unless a node replied `applied: no` to an attempt, that
// attempt may have been applied, whatever happens to later ones.
#pragma once

#include <random>
#include <set>

#include "wire.hpp"

namespace dkv {

using Clock = std::chrono::steady_clock;
using TimePoint = Clock::time_point;

// Converts a timeout to a deadline. A missing or huge timeout is capped at 100 years to avoid
// overflow.
TimePoint deadline_after(std::optional<Milliseconds> timeout);

// A session, which the cluster uses to deduplicate writes. Sequence numbers start at 1, and the
// cluster discards the cached results below `lowest_unacked`.
struct Session {
  std::int64_t id = 0;
  Milliseconds ttl{0};
  TimePoint last_used = {};
  std::int64_t next_sequence = 1;
  std::set<std::int64_t> unsettled = {};  // The first sequence number of each pending message.

  std::int64_t lowest_unacked() const {
    return unsettled.empty() ? next_sequence : *unsettled.begin();
  }
};

struct Message {
  static constexpr std::size_t batch_size_max = 256;
  using Outcome = std::variant<Response, Failure>;
  // Called once, from the engine's thread. A failure is Uncertain unless `applied` is "no".
  using Callback = std::move_only_function<void(const Outcome&)>;

  Message(std::string name, Arguments arguments, Kind kind, TimePoint deadline, Callback callback);

  const std::string name;
  const Kind kind;
  const bool must_send_alone;    // Whether batching is forbidden.
  const Milliseconds poll_wait;  // How long a node may hold a long poll. Included in `deadline`.
  TimePoint deadline;
  std::optional<Milliseconds> timeout = {};  // The application's timeout, for error messages.
  bool is_cleanup = false;  // Releases a lease or lock, so it is sent even while the client closes.
  std::string operations;   // The msgpack-encoded operations.
  std::vector<Callback> calls;  // One callback per operation; null once it has been called.
  // Holds a session write back until the session's earlier writes have ended.
  bool after_earlier_writes = false;
  // The number of operations without an outcome.
  std::size_t unsettled = 1;

  std::shared_ptr<Session> session = {};
  std::int64_t first_sequence = 0;  // The sequence number of the first operation.

  std::vector<std::uint64_t> attempts = {};  // The request IDs of all attempts.
  std::uint64_t current_attempt = 0;         // The ID of the attempt being waited for, or 0.
  TimePoint sent_at = {};                    // When the current attempt was sent.
  TimePoint timeout_at = {};                 // When the current attempt times out.
  TimePoint retry_at = {};                   // The earliest time for the next attempt.
  int uncertain_attempts = 0;                // Attempts that may have been applied.
  int retries = 0;
  Failure last_failure = {};  // Its code is empty until an attempt fails.

  // Moves the operation of `next` into this batch, or returns false if they are incompatible. The
  // names must match, because a node may reject a whole message on account of one operation.
  bool try_merge(Message& next);
  std::string frame(std::uint64_t id, TimePoint now) const;
  // Records that an attempt was sent.
  void record_attempt(std::uint64_t id, TimePoint now);
  // Gives up the session's sequence numbers, under which no attempt may have been applied.
  void leave_session();

  enum class RetryDecision { fail, retry, wait };
  // Records a failed attempt, and decides whether to fail, retry or wait for a newer attempt.
  RetryDecision record_failure(std::uint64_t id, const Failure& failure);
  // Returns the delay before the next attempt: exponential backoff with jitter.
  Milliseconds next_backoff(std::minstd_rand& random);
  // Returns `last_failure`, with `applied` adjusted to account for all attempts.
  Failure final_failure() const;
  // Returns the start of the error message for a missed deadline.
  std::string describe_timeout() const;
};

}  // namespace dkv
