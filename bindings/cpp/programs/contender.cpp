// Competes for a lock with clients in other languages, and logs its writes and watch events.
//
//   DKV_BUNDLE=FILE dkv-contender NAME LOCK PREFIX AFTER_REVISION TTL_S
//
// Prints `event REVISION KEY VALUE` for each put under PREFIX, and exits at the key PREFIX + "end".
// Each time it holds the lock, it makes two fenced writes to PREFIX + "turn" and prints `wrote
// REVISION VALUE` for each, then `held TOKEN FROM TO` (CLOCK_MONOTONIC, ns) or `lost TOKEN`.

#include <cstdlib>
#include <format>
#include <iostream>
#include <syncstream>
#include <thread>

#include "dkv/client.hpp"

using namespace std::chrono_literals;

namespace {

template <typename... Fields>
void print_line(const char* first, const Fields&... fields) {
  std::osyncstream line(std::cout);
  line << first;
  ((line << ' ' << fields), ...);
  line << std::endl;
}

std::int64_t now_ns() {
  return std::chrono::nanoseconds(std::chrono::steady_clock::now().time_since_epoch()).count();
}

void run_critical_section(dkv::Client& kv, const dkv::LockGuard& lock, const std::string& name,
                          const std::string& key) {
  const auto write = [&](const std::string& step) {
    const auto value = std::format("{}:{}:{}", step, name, lock.token());
    const auto result = kv.txn({.when = {lock.fence()}, .then = {dkv::Do::put(key, value)}});
    if (result.succeeded) print_line("wrote", result.store_revision, value);
  };
  const auto start_ns = now_ns();
  write("enter");
  std::this_thread::sleep_for(20ms);
  write("leave");
  const auto end_ns = now_ns();
  lock.is_held() ? print_line("held", lock.token(), start_ns, end_ns)
              : print_line("lost", lock.token());
}

void contend(char** argv) {
  const std::string name = argv[1];
  const std::string lock_name = argv[2];
  const std::string prefix = argv[3];
  const dkv::Milliseconds ttl(std::int64_t(std::stod(argv[5]) * 1000));
  dkv::Client kv({.bundle = std::getenv("DKV_BUNDLE")});
  auto watch = kv.watch(dkv::prefix(prefix), {.after = std::stoll(argv[4])});
  auto watcher = std::async(std::launch::async, [&] {
    for (const auto& event : watch) {
      if (!event.deleted) print_line("event", event.mod_revision, event.key, event.value);
      if (event.key == prefix + "end") return;
    }
  });
  while (watcher.wait_for(0s) == std::future_status::timeout) {
    try {
      if (const auto lock = kv.try_acquire_for(lock_name, 1s, {.ttl = ttl}))
        run_critical_section(kv, *lock, name, prefix + "turn");
    } catch (const dkv::Uncertain&) {
    } catch (const dkv::Rejected& error) {
      if (error.is_outage()) continue;
      watch.stop();
      throw;
    }
  }
  watcher.get();
}

}  // namespace

int main(int argc, char** argv) {
  if (argc != 6 || !std::getenv("DKV_BUNDLE")) {
    std::cerr << "usage: DKV_BUNDLE=FILE dkv-contender NAME LOCK PREFIX AFTER_REVISION TTL_S\n";
    return 2;
  }
  try {
    contend(argv);
  } catch (const std::exception& error) {
    std::cerr << error.what() << '\n';
    return 1;
  }
}
