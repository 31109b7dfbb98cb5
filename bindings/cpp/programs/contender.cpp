// Contends for a lock with programs in other languages, and says what it did and saw.
//
//   dkv-contender NAME LOCK PREFIX AFTER_REVISION TTL_S       the cluster is that of $DKV_BUNDLE
//
// It prints `event REVISION KEY VALUE` for each put below PREFIX, and ends after the key PREFIXend.
// In each turn it puts PREFIXturn twice under the lock's fence, and prints `wrote REVISION VALUE`;
// then `held TOKEN FROM TO` (CLOCK_MONOTONIC, in ns), or `lost TOKEN`.

#include <cstdlib>
#include <iostream>
#include <syncstream>
#include <thread>

#include "dkv/client.hpp"

using namespace std::chrono_literals;

namespace {

template <typename... Words>
void say(const char* first, const Words&... words) {
  std::osyncstream line(std::cout);
  line << first;
  ((line << ' ' << words), ...);
  line << std::endl;
}

std::int64_t now_ns() {
  return std::chrono::nanoseconds(std::chrono::steady_clock::now().time_since_epoch()).count();
}

void take_turn(dkv::Client& kv, const dkv::Lock& lock, const std::string& name,
               const std::string& key) {
  const auto write = [&](const std::string& what) {
    const auto value = what + ':' + name + ':' + std::to_string(lock.token());
    const auto done = kv.txn({.when = {lock.fence()}, .then = {dkv::Do::put(key, value)}});
    if (done.succeeded) say("wrote", done.revision, value);
  };
  const auto from = now_ns();
  write("enter");
  std::this_thread::sleep_for(20ms);
  write("leave");
  const auto to = now_ns();
  lock.held() ? say("held", lock.token(), from, to) : say("lost", lock.token());
}

void contend(char** words) {
  const std::string name = words[1], lock_name = words[2], prefix = words[3];
  const dkv::Milliseconds ttl(std::int64_t(std::stod(words[5]) * 1000));
  dkv::Client kv({.bundle = std::getenv("DKV_BUNDLE")});
  auto watch = kv.watch(dkv::prefix(prefix), {.after = std::stoll(words[4])});
  auto watching = std::async(std::launch::async, [&] {
    for (const auto& event : watch) {
      if (!event.deleted) say("event", event.key_revision, event.key, event.value);
      if (event.key == prefix + "end") return;
    }
  });
  while (watching.wait_for(0s) == std::future_status::timeout) {
    try {
      if (const auto lock = kv.try_lock_for(lock_name, 1s, {.ttl = ttl}))
        take_turn(kv, *lock, name, prefix + "turn");
    } catch (const dkv::Uncertain&) {
    } catch (const dkv::Rejected& error) {
      if (error.is_outage()) continue;
      watch.stop();
      throw;
    }
  }
  watching.get();
}

}  // namespace

int main(int count, char** words) {
  if (count != 6 || !std::getenv("DKV_BUNDLE")) {
    std::cerr << "usage: DKV_BUNDLE=FILE dkv-contender NAME LOCK PREFIX AFTER_REVISION TTL_S\n";
    return 2;
  }
  try {
    contend(words);
  } catch (const std::exception& error) {
    std::cerr << error.what() << '\n';
    return 1;
  }
}
