#include "connection.hpp"

#include <atomic>
#include <cstring>

#include "signals.hpp"

namespace dkv {
namespace {

constexpr int heartbeat_ms = 1000;
constexpr int heartbeat_timeout_ms = 3000;
constexpr int connect_ms = 2000;
constexpr std::int64_t reply_bytes_max = 64 * 1024 * 1024;
constexpr std::int64_t reopen_ms_min = 50;
constexpr std::int64_t reopen_ms_max = 1000;
constexpr int monitored_events =
    ZMQ_EVENT_CONNECTED | ZMQ_EVENT_CLOSED | ZMQ_EVENT_DISCONNECTED |
    ZMQ_EVENT_HANDSHAKE_SUCCEEDED | ZMQ_EVENT_HANDSHAKE_FAILED_NO_DETAIL |
    ZMQ_EVENT_HANDSHAKE_FAILED_PROTOCOL | ZMQ_EVENT_HANDSHAKE_FAILED_AUTH;

bool receive_frame(zmq::socket_t& socket, zmq::message_t& frame) {
  return uninterrupted([&] { return socket.recv(frame, zmq::recv_flags::dontwait); }).has_value();
}

}  // namespace

Connection::Connection(zmq::context_t& context, std::string address_,
                       const Credentials* credentials, bool configured_)
    : address(std::move(address_)),
      configured(configured_),
      context_(context),
      credentials_(credentials),
      resolver_(address) {}

Connection::~Connection() { close_sockets(); }

void Connection::open(const std::string& ip_address) {
  static std::atomic<unsigned> opened = 0;
  const auto monitor_endpoint = "inproc://dkv-monitor-" + std::to_string(++opened);
  socket_ = zmq::socket_t(context_, zmq::socket_type::dealer);
  socket_.set(zmq::sockopt::linger, 0);
  socket_.set(zmq::sockopt::immediate, true);
  socket_.set(zmq::sockopt::connect_timeout, connect_ms);
  socket_.set(zmq::sockopt::handshake_ivl, connect_ms);
  socket_.set(zmq::sockopt::reconnect_ivl, -1);  // Disabled: `update` replaces the socket instead.
  socket_.set(zmq::sockopt::heartbeat_ivl, heartbeat_ms);
  socket_.set(zmq::sockopt::heartbeat_timeout, heartbeat_timeout_ms);
  socket_.set(zmq::sockopt::heartbeat_ttl, heartbeat_timeout_ms);
  socket_.set(zmq::sockopt::maxmsgsize, reply_bytes_max);
  socket_.set(zmq::sockopt::ipv6, ip_address.front() == '[');
  if (credentials_) {
    if (!credentials_->pins(server_key_)) server_key_ = credentials_->server_keys.front();
    socket_.set(zmq::sockopt::curve_serverkey, server_key_);
    socket_.set(zmq::sockopt::curve_publickey, credentials_->public_key);
    socket_.set(zmq::sockopt::curve_secretkey, credentials_->secret_key);
  }
  uninterrupted([&] {
    if (zmq_socket_monitor(socket_.handle(), monitor_endpoint.c_str(), monitored_events) != 0)
      throw zmq::error_t();
  });
  monitor_ = zmq::socket_t(context_, zmq::socket_type::pair);
  monitor_.set(zmq::sockopt::linger, 0);
  uninterrupted([&] { monitor_.connect(monitor_endpoint); });
  uninterrupted([&] { socket_.connect("tcp://" + ip_address); });
}

// The trust file lists two server keys during a rotation. Returns false once all have been tried.
bool Connection::select_next_server_key() {
  if (!credentials_) return false;
  const auto& keys = credentials_->server_keys;
  const std::size_t index = std::ranges::find(keys, server_key_) - keys.begin();
  server_key_ = keys[(index + 1) % keys.size()];
  return ++failed_keys_ < keys.size();
}

// Stop monitoring first: libzmq's I/O thread blocks forever if it sends an event to a closed
// monitor.
void Connection::close_sockets() {
  if (socket_.handle()) zmq_socket_monitor(socket_.handle(), nullptr, 0);
  monitor_.close();
  socket_.close();
  authentication = {};
}

void Connection::close(FailureCause cause, TimePoint now, std::minstd_rand& random) {
  close_sockets();
  phase_ = Phase::closed;
  failure_cause_ = cause;
  failed_keys_ = 0;
  resolver_.start_lookup();
  const auto backoff_ms = std::min(reopen_ms_max, reopen_ms_min << std::min(failures_++, 5));
  open_at_ = now + Milliseconds(std::uniform_int_distribution<std::int64_t>(backoff_ms / 2,
                                                                            backoff_ms)(random));
}

void Connection::reconnect() {
  close_sockets();
  phase_ = Phase::closed;
}

Connection::Change Connection::update(TimePoint now, std::minstd_rand& random) {
  if (phase_ == Phase::closed) {
    if (!enabled || now < open_at_ || resolver_.is_resolving()) return Change::none;
    const auto ip_address = resolver_.resolved_address();
    if (ip_address.empty()) {
      close(FailureCause::unresolved, now, random);
      return Change::none;
    }
    try {
      open(ip_address);
      phase_ = Phase::connecting;
    } catch (const zmq::error_t&) {
      close(FailureCause::socket_error, now, random);
    }
    return Change::none;
  }
  const auto previous_phase = phase_;
  zmq::message_t event, endpoint;
  while (enabled && receive_frame(monitor_, event)) {
    receive_frame(monitor_, endpoint);
    std::uint16_t event_type = 0;
    if (event.size() >= sizeof event_type)
      std::memcpy(&event_type, event.data(), sizeof event_type);
    if (event_type == ZMQ_EVENT_CONNECTED) {
      phase_ = Phase::handshaking;
    } else if (event_type == ZMQ_EVENT_HANDSHAKE_SUCCEEDED) {
      phase_ = Phase::connected;
      failures_ = 0;
      failed_keys_ = 0;
    } else if (phase_ == Phase::handshaking && select_next_server_key()) {
      reconnect();
      break;
    } else {
      const bool handshake_failed = phase_ == Phase::handshaking;
      close(handshake_failed ? FailureCause::handshake_failed : FailureCause::unreachable, now,
            random);
      if (handshake_failed) return Change::handshake_failed;
      break;
    }
  }
  if (!enabled) close(FailureCause::unreachable, now, random);
  if (phase_ == previous_phase) return Change::none;
  return phase_ == Phase::connected           ? Change::up
         : previous_phase == Phase::connected ? Change::down
                                              : Change::none;
}

bool Connection::send_unauthenticated(const std::string& frame) {
  if (!connected()) return false;
  const auto send = [&] { return socket_.send(zmq::buffer(frame), zmq::send_flags::dontwait); };
  return uninterrupted(send).has_value();
}

bool Connection::receive(zmq::message_t& frame) {
  if (phase_ == Phase::closed || !receive_frame(socket_, frame)) return false;
  if (!frame.more()) return true;
  while (frame.more()) receive_frame(socket_, frame);
  frame.rebuild();  // Nodes never send multipart messages, so discard this one.
  return true;
}

void Connection::add_poll_items(std::vector<zmq::pollitem_t>& items) {
  if (phase_ == Phase::closed) return;
  items.push_back({socket_.handle(), 0, ZMQ_POLLIN, 0});
  items.push_back({monitor_.handle(), 0, ZMQ_POLLIN, 0});
}

std::string Connection::describe_failure() const {
  if (authentication.error) return authentication.error->message;
  if (phase_ == Phase::connected)
    return address +
           ": connected, but no response (the node may be overloaded, or the cluster may have "
           "lost quorum: check `dkvctl status`)";
  if (failure_cause_ == FailureCause::socket_error)
    return address + ": cannot open a socket (check the open file limit with `ulimit -n`)";
  if (failure_cause_ == FailureCause::unresolved)
    return address + ": cannot resolve the host name";
  if (failure_cause_ == FailureCause::unreachable)
    return address +
           ": cannot connect (check that the node is running and the address is correct)";
  if (!credentials_)
    return address +
           ": handshake failed (the address may be a proxy or published port with no node behind "
           "it, or the node requires a certificate, but this client is in insecure mode)";
  return address +
         ": handshake failed (the address may be a proxy or published port with no node behind "
         "it, or the node's server key is not in this client's trust file: check that the bundle "
         "or trust file is up to date, that the node and the client use the same CA, and that this "
         "is the client port)";
}

}  // namespace dkv
