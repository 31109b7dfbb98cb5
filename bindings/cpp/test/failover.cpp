// Three clients count under one lock, and a fourth one watches, while ../with_cluster.sh kills each
// node. The counter is read and written without a compare of its own: only the lock keeps it exact.

#include <cstdlib>
#include <utility>

#include "check.hpp"
#include "dkv/client.hpp"

using namespace std::chrono_literals;
using Clock = std::chrono::steady_clock;

namespace {

dkv::Options options() { return {.bundle = std::getenv("DKV_BUNDLE"), .timeout = 60s}; }

void count_until(Clock::time_point end) {
  dkv::Client kv(options());
  do {
    const auto lock = kv.lock("counting", {.ttl = 1h});  // a key that is left behind stops all
    const auto item = kv.get("count");
    const auto next = item ? std::stoll(item->value) + 1 : 1;
    const auto value = std::to_string(next) + ' ' + std::to_string(lock.token());
    if (!kv.txn({.when = {lock.fence()}, .then = {dkv::Do::put("count", value)}}).succeeded)
      throw std::runtime_error("the lock was lost");
  } while (Clock::now() < end);
}

}  // namespace

int main() {
  dkv::Client kv(options());
  auto watch = kv.watch(dkv::key("count"));
  auto watcher = std::async(std::launch::async, [&] {
    std::int64_t seen = 0, token = 0;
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
  for (auto& it : counters) it.get();
  const auto count = kv.get("count").value().version;
  kv.erase("count");
  check(watcher.get() == count, "no event is missing");
  check(kv.list(dkv::prefix("counting/")).items.empty(), "no key is left");
  std::printf("%lld turns\n", static_cast<long long>(count));
  return verdict();
}
