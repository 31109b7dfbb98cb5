#include "resolver.hpp"

#include <arpa/inet.h>
#include <fcntl.h>
#include <netdb.h>
#include <poll.h>
#include <sys/socket.h>
#include <unistd.h>

#include <system_error>

#include "signals.hpp"

namespace dkv {
namespace {

constexpr int probe_timeout_ms = 250;

bool accepts_connection(const addrinfo& address) {
  const int fd = ::socket(address.ai_family, address.ai_socktype | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
  if (fd < 0) return false;
  bool connected = ::connect(fd, address.ai_addr, address.ai_addrlen) == 0;
  pollfd ready{fd, POLLOUT, 0};
  if (!connected && errno == EINPROGRESS && ::poll(&ready, 1, probe_timeout_ms) == 1) {
    int error = 0;
    socklen_t size = sizeof error;
    connected = ::getsockopt(fd, SOL_SOCKET, SO_ERROR, &error, &size) == 0 && error == 0;
  }
  ::close(fd);
  return connected;
}

std::string format_address(const addrinfo& address) {
  char host[NI_MAXHOST], port[NI_MAXSERV];
  if (::getnameinfo(address.ai_addr, address.ai_addrlen, host, sizeof host, port, sizeof port,
                    NI_NUMERICHOST | NI_NUMERICSERV) != 0)
    return {};
  return address.ai_family == AF_INET6 ? '[' + std::string(host) + "]:" + port
                                       : std::string(host) + ':' + port;
}

// Resolves a host. If it has several addresses, prefers the first that accepts a connection.
std::string look_up(const std::string& host, const std::string& port, int flags) {
  addrinfo hints{};
  hints.ai_socktype = SOCK_STREAM;
  hints.ai_flags = AI_NUMERICSERV | flags;
  addrinfo* candidates = nullptr;
  if (host.empty() || ::getaddrinfo(host.c_str(), port.c_str(), &hints, &candidates) != 0)
    return {};
  const addrinfo* chosen = candidates;
  if (candidates->ai_next) {
    const addrinfo* candidate = candidates;
    while (candidate && !accepts_connection(*candidate)) candidate = candidate->ai_next;
    if (candidate) chosen = candidate;
  }
  const auto found = format_address(*chosen);
  ::freeaddrinfo(candidates);
  return found;
}

}  // namespace

Resolver::Resolver(std::string address) {
  const auto colon = address.rfind(':');
  if (colon == std::string::npos) return;
  host_ = address.substr(0, colon);
  port_ = address.substr(colon + 1);
  if (host_.size() > 1 && host_.front() == '[' && host_.back() == ']')
    host_ = host_.substr(1, host_.size() - 2);
  resolved_ = look_up(host_, port_, AI_NUMERICHOST);
  is_ip_literal_ = !resolved_.empty();
  start_lookup();
}

void Resolver::start_lookup() {
  if (is_ip_literal_ || is_resolving()) return;
  std::promise<std::string> found;
  auto lookup = found.get_future();
  try {
    start_thread_without_signals([found = std::move(found), host = host_, port = port_]() mutable {
      found.set_value(look_up(host, port, 0));
    }).detach();
    lookup_ = std::move(lookup);
  } catch (const std::system_error&) {
    // No thread could be started. The next connection attempt retries the lookup.
  }
}

std::string Resolver::resolved_address() {
  if (is_resolving()) return {};
  if (lookup_.valid())
    if (auto found = lookup_.get(); !found.empty()) resolved_ = std::move(found);
  return resolved_;
}

}  // namespace dkv
