#include <dkv/client.hpp>
#include <print>

int main(int, char** argv) {
  dkv::Client kv({.bundle = argv[1]});
  auto changes = kv.watch(dkv::prefix("reports/"));  // starts now and survives failover
  {
    auto lock = kv.acquire("reporter");  // blocks until acquired; released at the end of the scope
    auto done = kv.txn({.when = {lock.fence()}, .then = {dkv::Do::put("reports/today", "done")}});
    if (!done) return 1;  // the lock was lost, and nothing was written
  }
  for (const auto& event : changes) {  // each change once, and in order
    std::println("{} = {}", event.key, event.value);
    if (event.key == "reports/today") break;
  }
}
