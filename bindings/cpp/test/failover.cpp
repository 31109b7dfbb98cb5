// Three clients increment a counter under a lock and a fourth watches it, while with_cluster.sh
// kills each node. The increment is a plain read and write, so only the lock prevents lost updates.

#include <cstdlib>
#include <format>
#include <print>
#include <utility>

#include "check.hpp"
#include "dkv/client.hpp"

using namespace std::chrono_literals;
using Clock = std::chrono::steady_clock;

namespace {

dkv::Options options() { return {.bundle = std::getenv("DKV_BUNDLE"), .timeout = 60s}; }

void count_until(Clock::time_point deadline) {
  dkv::Client kv(options());
  do {
    // With this TTL, a leaked lock key blocks all clients and fails the test.
    const auto lock = kv.acquire("counting", {.ttl = 1h});
    const auto item = kv.get("count");
    const auto next = item ? std::stoll(item->value) + 1 : 1;
    const auto value = std::format("{} {}", next, lock.token());
    if (!kv.txn({.when = {lock.fence()}, .then = {dkv::Do::put("count", value)}}).succeeded)
      throw std::runtime_error("the lock was lost");
  } while (Clock::now() < deadline);
}

}  // namespace

int main() {
  dkv::Client kv(options());
  auto watch = kv.watch(dkv::key("count"));
  auto watcher = std::async(std::launch::async, [&] {
    std::int64_t seen = 0;
    std::int64_t token = 0;
    for (const auto& event : watch) {
      if (event.deleted) break;
      const auto next_token = std::stoll(event.value.substr(event.value.find(' ')));
      check(event.version == ++seen, "each event once and in order");
      check(std::stoll(event.value) == event.version, "no two holders");
      check(next_token > std::exchange(token, next_token), "tokens rise");
    }
    return seen;
  });
  std::vector<std::future<void>> counters;
  for (int n = 0; n < 3; ++n)
    counters.push_back(std::async(std::launch::async, count_until, Clock::now() + 9s));
  for (auto& counter : counters) counter.get();
  const auto count = kv.get("count").value().version;
  kv.erase("count");
  check(watcher.get() == count, "no event is missing");
  check(kv.list(dkv::prefix("counting/")).items.empty(), "no key is left");
  std::println("{} increments", count);
  return report_results();
}
