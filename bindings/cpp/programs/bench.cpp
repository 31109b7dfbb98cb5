// Measures put throughput and latency: `dkv-bench --outstanding 64 --seconds 3 ...`.

#include <algorithm>
#include <chrono>
#include <deque>
#include <print>

#include "arguments.hpp"

using Clock = std::chrono::steady_clock;

int main(int argc, char** argv) {
  const auto arguments =
      read_arguments(argc, argv, {{"outstanding", 64}, {"seconds", 3}, {"bytes", 64}});
  const std::string value(static_cast<std::size_t>(arguments.numbers.at("bytes")), 'v');
  const auto outstanding_max = static_cast<std::size_t>(arguments.numbers.at("outstanding"));
  try {
    dkv::Client kv(arguments.client);
    kv.put("bench/warm", value);
    struct Put {
      std::future<dkv::Written> written;
      Clock::time_point started_at;
    };
    std::deque<Put> outstanding;
    std::vector<double> latencies_ms;
    int errors = 0;
    const auto started_at = Clock::now();
    const auto deadline = started_at + std::chrono::seconds(arguments.numbers.at("seconds"));
    for (long n = 0; Clock::now() < deadline || !outstanding.empty();) {
      while (outstanding.size() < outstanding_max && Clock::now() < deadline)
        outstanding.push_back(
            {kv.put_async("bench/" + std::to_string(n++ % 10000), value), Clock::now()});
      if (outstanding.empty()) break;
      auto& oldest = outstanding.front();
      try {
        oldest.written.get();
        const std::chrono::duration<double, std::milli> elapsed = Clock::now() - oldest.started_at;
        latencies_ms.push_back(elapsed.count());
      } catch (const dkv::Error&) {
        ++errors;
      }
      outstanding.pop_front();
    }
    const std::chrono::duration<double> elapsed = Clock::now() - started_at;
    std::ranges::sort(latencies_ms);
    const auto completed = static_cast<double>(latencies_ms.size());
    const auto percentile = [&](double fraction) {
      return completed == 0 ? 0.0
                            : latencies_ms[static_cast<std::size_t>(fraction * (completed - 1))];
    };
    std::println("{:.0f} puts/s, {:.0f} completed, {} errors, p50 {:.1f} ms, p99 {:.1f} ms",
                 completed / elapsed.count(), completed, errors, percentile(0.5), percentile(0.99));
    return errors > 0;
  } catch (const dkv::Error& error) {
    std::println(stderr, "{}", error.what());
    return 1;
  }
}
