// A minimal test framework: named checks and a failure count.
#pragma once

#include <cstdio>
#include <print>
#include <string>

inline int failed_checks = 0;

inline void check(bool condition, const std::string& description) {
  if (condition) return;
  ++failed_checks;
  std::println("FAILED: {}", description);
  std::fflush(stdout);  // the test may hang next
}

inline int report_results() {
  if (failed_checks == 0) std::println("all checks passed");
  return failed_checks != 0;
}

// Returns the code of the exception E that `action` throws, or describes what happened instead.
template <typename E, typename Action>
std::string error_code_of(Action action) {
  try {
    action();
  } catch (const E& error) {
    return error.code();
  } catch (const std::exception& error) {
    return std::string("another error: ") + error.what();
  }
  return "no error";
}

// Returns `what()` of the exception E that `action` throws, or "no error".
template <typename E, typename Action>
std::string error_message_of(Action action) {
  try {
    action();
  } catch (const E& error) {
    return error.what();
  }
  return "no error";
}
