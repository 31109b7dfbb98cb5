// Uses clients while handled signals interrupt the system calls of every thread.

#include <signal.h>
#include <sys/stat.h>
#include <unistd.h>

#include <atomic>
#include <cstdlib>
#include <filesystem>
#include <fstream>
#include <thread>

#include "check.hpp"
#include "dkv/client.hpp"

using namespace std::chrono_literals;

namespace {

std::atomic<long> handled = 0;

// Sends a signal to every thread of the process, over and over, until the result is destroyed.
std::jthread start_storm(int signal) {
  struct sigaction action{};  // Without SA_RESTART, the most calls are interrupted.
  action.sa_handler = [](int) { ++handled; };
  sigaction(signal, &action, nullptr);
  return std::jthread([signal](std::stop_token stop) {
    while (!stop.stop_requested())
      for (const auto& task : std::filesystem::directory_iterator("/proc/self/task"))
        if (const int id = std::stoi(task.path().filename()); id != gettid())
          tgkill(getpid(), id, signal);
  });
}

// A host name needs the resolver's thread.
dkv::Options options() {
  const std::string endpoints = std::getenv("DKV_ENDPOINTS");
  return {.endpoints = {"localhost" + endpoints.substr(endpoints.rfind(':'))},
          .bundle = std::getenv("DKV_BUNDLE"),
          .timeout = 60s};
}

bool is_blocked(int signal) {
  sigset_t mask;
  pthread_sigmask(SIG_BLOCK, nullptr, &mask);
  return sigismember(&mask, signal);
}

void test_storm(int signal) {
  const auto storm = start_storm(signal);
  for (int round = 0; round < 10; ++round) {
    dkv::Client kv(options());
    auto watch = kv.watch(dkv::key("storm"));
    const auto lock = kv.acquire("storm", {.ttl = 1h});
    const auto written = kv.put("storm", "value").mod_revision;
    check(watch.next().value().mod_revision == written, "a watch delivers its event");
    for (int read = 0; read < 50; ++read)
      check(kv.get("storm").value().mod_revision == written, "a read returns the write");
    check(lock.is_held(), "a lock stays held");
  }
}

// Opening a pipe waits for its writer.
void test_bundle_from_a_pipe() {
  const auto bundle = options().bundle;
  const auto pipe = bundle + ".pipe";
  mkfifo(pipe.c_str(), 0600);
  const auto storm = start_storm(SIGUSR1);
  const std::jthread writer([&](std::stop_token stop) {
    for (const long until = handled + 1000; handled < until;) std::this_thread::yield();
    std::ofstream file;
    while (!file.is_open() && !stop.stop_requested()) file.open(pipe);
    file << std::ifstream(bundle).rdbuf();
  });
  check(error_message_of<dkv::Rejected>([&] { dkv::Client kv({.bundle = pipe}); }) == "no error",
        "a signal does not fail the reading of credentials");
}

void test_masks() {
  sigset_t own;
  sigemptyset(&own);
  sigaddset(&own, SIGUSR2);
  pthread_sigmask(SIG_SETMASK, &own, nullptr);
  std::optional<dkv::Client> kv(options());
  check(is_blocked(SIGUSR2) && !is_blocked(SIGUSR1), "the caller keeps its signal mask");

  const auto lease = kv->lease(1h);
  const std::stop_callback on_client_thread(lease.stop_token(), [] {
    // Otherwise `raise` would do nothing here, and a child process could not be terminated.
    for (const int signal : {SIGTERM, SIGSEGV, SIGBUS, SIGFPE, SIGILL})
      check(!is_blocked(signal), "the program's callback runs with the program's mask");
  });
  kv.reset();
  check(lease.stop_token().stop_requested(), "the callback has run");
}

}  // namespace

int main() {
  test_masks();
  test_bundle_from_a_pipe();
  test_storm(SIGUSR1);
  test_storm(SIGBUS);  // The resolver does not block this one, and `kill` can send it.
  return report_results();
}
