// Resolves a host name in a background thread.
//
// libzmq would resolve names on its I/O thread, where an unresponsive DNS server would block the
// traffic to every node.
#pragma once

#include <future>
#include <string>

namespace dkv {

class Resolver {
 public:
  explicit Resolver(std::string address);

  bool is_resolving() const {
    return lookup_.valid() &&
           lookup_.wait_for(std::chrono::seconds(0)) != std::future_status::ready;
  }
  // Starts a lookup unless one is running. If it fails, the previous address is kept.
  void start_lookup();
  // Returns IP:port in ZeroMQ's format, or an empty string during a lookup or if the host is
  // unknown.
  std::string resolved_address();

 private:
  std::string host_;
  std::string port_;
  std::string resolved_;
  bool is_ip_literal_ = false;
  std::future<std::string> lookup_;  // The lookup thread is detached and may outlive this object.
};

}  // namespace dkv
