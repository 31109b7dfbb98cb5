#include <dkv/client.hpp>
#include <iostream>

using namespace std::chrono_literals;

int main(int, char** argv) {
  dkv::Client kv({.bundle = argv[1]});
  if (auto leader = kv.holder("scheduler"))
    std::cout << leader->value << " is the leader" << std::endl;
  for (;;) {
    auto lock = kv.acquire("scheduler", {.ttl = 10s, .value = argv[2]});
    std::cout << "leading with token " << lock.token() << std::endl;
    while (lock.lost().wait_for(1s) == std::future_status::timeout) {
      // Do one unit of the leader's work here.
    }
    std::cout << "lost leadership: " << lock.lost().get() << std::endl;
  }
}
