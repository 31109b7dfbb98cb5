// Logs each cause that keeps an endless retry loop from succeeding: once it has persisted, and then
// once a minute. It also logs the recovery. Not thread-safe.
#pragma once

#include <algorithm>
#include <iostream>
#include <map>

#include "message.hpp"

namespace dkv {

class RetryLog {
 public:
  // `action` completes the sentence "cannot ...". It must not contain a stored value.
  explicit RetryLog(std::string action) : action_(std::move(action)) {}

  bool is_failing() const { return failing_since_.has_value(); }

  // `attempt_time` is how long the failed attempt took, if that counts as part of the outage.
  void record_failure(const Failure& failure, TimePoint now = Clock::now(),
                      Clock::duration attempt_time = {}) {
    if (!failing_since_) failing_since_ = now - attempt_time;
    if (now - *failing_since_ < persistent_after) return;
    auto& due = next_warning_.try_emplace(failure.code, now).first->second;
    if (now < due) return;
    due = now + reminder_interval;
    write("cannot " + action_ + ", retrying: " + failure.code + ": " + failure.message);
  }

  void record_success() {
    if (!next_warning_.empty()) write("able to " + action_ + " again");
    failing_since_.reset();
    next_warning_.clear();
  }

 private:
  // Failures that a leader election causes are over by this time.
  static constexpr Milliseconds persistent_after{2000};
  static constexpr Milliseconds reminder_interval{60'000};

  // One insertion keeps the lines of several threads apart. A lock's name may contain any byte.
  static void write(std::string text) {
    std::ranges::replace_if(text, [](unsigned char byte) { return byte < ' '; }, '?');
    std::clog << "dkv: " + text + '\n' << std::flush;
  }

  const std::string action_;
  std::optional<TimePoint> failing_since_;
  std::map<std::string, TimePoint> next_warning_;  // By error code.
};

}  // namespace dkv
