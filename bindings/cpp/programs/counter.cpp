// Increments counters with compare-and-swap during node failures, and checks that no acknowledged
// increment is lost or duplicated.
//
// Each of the `--counters` keys has its own thread. After a write with an unknown outcome, the
// thread reads the key. If the write is not visible, it stays in doubt: it can still be applied
// until the key's revision changes. Prints `exact` and exits with code 0 if all counters match.

#include <format>
#include <print>
#include <stdexcept>
#include <thread>

#include "arguments.hpp"

namespace {

using Clock = std::chrono::steady_clock;

// The cluster may be without a leader for longer than a call's deadline.
constexpr auto read_timeout = std::chrono::seconds(30);

struct Stats {
  long acknowledged = 0;
  long uncertain = 0;
  long applied_late = 0;
  long rejected = 0;
};

// One counter key and its expected state.
class Counter {
 public:
  Counter(dkv::Client& kv, std::string key) : kv_(kv), key_(std::move(key)) {}

  Stats stats;
  bool exact = false;

  void run(Clock::time_point deadline) {
    try {
      set_state(read());
      while (Clock::now() < deadline) increment();
      verify();
      exact = true;
    } catch (const std::exception& error) {
      std::println(stderr, "{}: {}", key_, error.what());
    }
  }

 private:
  struct State {
    std::int64_t count = 0;
    std::int64_t revision = 0;
    bool operator==(const State&) const = default;
  };

  void increment() {
    try {
      const auto next = std::to_string(state_.count + 1);
      const auto written = kv_.put(key_, next, {.expected = state_.revision});
      set_state({state_.count + 1, written.mod_revision});
      ++stats.acknowledged;
    } catch (const dkv::ConditionFailed& error) {
      verify();
      if (error.mod_revision() != state_.revision) throw;
      ++stats.applied_late;
    } catch (const dkv::Rejected&) {
      ++stats.rejected;
    } catch (const dkv::Uncertain&) {
      ++stats.uncertain;
      in_doubt_ = true;
      verify();
    }
  }

  // Reads the key and checks it against the expected state. There is no other writer, and all
  // writes in doubt expect the same revision, so the counter can be at most one ahead.
  void verify() {
    const auto found = read();
    if (found == state_) return;
    if (!in_doubt_ || found.count != state_.count + 1)
      throw std::runtime_error("counter is " + describe(found) + ", expected " + describe(state_) +
                               (in_doubt_ ? " or one more increment" : ""));
    set_state(found);
  }

  // Once the revision has changed, no write in doubt can be applied any more.
  void set_state(State state) {
    state_ = state;
    in_doubt_ = false;
  }

  State read() {
    for (const auto deadline = Clock::now() + read_timeout;;) {
      try {
        const auto item = kv_.get(key_);
        return item ? State{std::stoll(item->value), item->mod_revision} : State{};
      } catch (const dkv::Error&) {
        if (Clock::now() >= deadline) throw;
      }
    }
  }

  static std::string describe(State state) {
    return std::format("{} at revision {}", state.count, state.revision);
  }

  dkv::Client& kv_;
  const std::string key_;
  State state_;
  // Whether a write that expects the current revision may still be applied.
  bool in_doubt_ = false;
};

}  // namespace

int main(int argc, char** argv) {
  const auto arguments = read_arguments(argc, argv, {{"counters", 4}, {"seconds", 20}});
  dkv::Client kv(arguments.client);
  const auto deadline = Clock::now() + std::chrono::seconds(arguments.numbers.at("seconds"));
  std::vector<Counter> counters;
  for (int index = 0; index < arguments.numbers.at("counters"); ++index)
    counters.emplace_back(kv, "counter/" + std::to_string(index));
  std::vector<std::thread> threads;
  for (auto& counter : counters)
    threads.emplace_back([&counter, deadline] { counter.run(deadline); });
  for (auto& thread : threads) thread.join();
  bool exact = true;
  Stats sum;
  for (const auto& counter : counters) {
    exact = exact && counter.exact;
    sum.acknowledged += counter.stats.acknowledged;
    sum.uncertain += counter.stats.uncertain;
    sum.applied_late += counter.stats.applied_late;
    sum.rejected += counter.stats.rejected;
  }
  std::println("{}: {} acknowledged, {} uncertain ({} of them applied late), {} rejected",
               exact ? "exact" : "NOT EXACT", sum.acknowledged, sum.uncertain, sum.applied_late,
               sum.rejected);
  return exact ? 0 : 1;
}
