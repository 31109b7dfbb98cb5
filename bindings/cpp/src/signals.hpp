// Keeps the program's signals from disturbing the client.
#pragma once

#include <signal.h>

#include <cerrno>
#include <thread>
#include <utility>
#include <zmq.hpp>

namespace dkv {

// Starts a thread that leaves signals to the program's own threads. The thread inherits its mask,
// because a signal could arrive before it had set one itself. It must not run the program's
// callbacks, whose `raise` would do nothing, and whose child processes would inherit the mask.
template <typename Function>
std::thread start_thread_without_signals(Function function) {
  struct Mask {
    sigset_t previous;
    Mask() {
      sigset_t blocked;
      sigfillset(&blocked);
      // A thread raises these itself. If they were blocked, they would bypass a crash handler.
      for (const int fault : {SIGSEGV, SIGBUS, SIGFPE, SIGILL, SIGTRAP, SIGSYS})
        sigdelset(&blocked, fault);
      pthread_sigmask(SIG_BLOCK, &blocked, &previous);
    }
    ~Mask() { pthread_sigmask(SIG_SETMASK, &previous, nullptr); }
  } mask;
  return std::thread(std::move(function));
}

// Repeats a libzmq call that a signal has interrupted, which can happen even if it does not wait.
template <typename Call>
auto uninterrupted(Call call) {
  for (;;) {
    try {
      return call();
    } catch (const zmq::error_t& error) {
      if (error.num() != EINTR) throw;
    }
  }
}

}  // namespace dkv
