#include "connection.hpp"

#include <atomic>
#include <cstring>

namespace dkv {
namespace {

constexpr int heartbeat_ms = 1000, heartbeat_timeout_ms = 3000, connect_ms = 2000;
constexpr std::int64_t reply_bytes_max = 32 * 1024 * 1024;
constexpr std::int64_t reopen_ms_min = 50, reopen_ms_max = 1000;
constexpr int watched = ZMQ_EVENT_CONNECTED | ZMQ_EVENT_CLOSED | ZMQ_EVENT_DISCONNECTED |
                        ZMQ_EVENT_HANDSHAKE_SUCCEEDED | ZMQ_EVENT_HANDSHAKE_FAILED_NO_DETAIL |
                        ZMQ_EVENT_HANDSHAKE_FAILED_PROTOCOL | ZMQ_EVENT_HANDSHAKE_FAILED_AUTH;

}  // namespace

Connection::Connection(zmq::context_t& context, std::string address_,
                       const Credentials* credentials, bool configured_)
    : address(std::move(address_)),
      configured(configured_),
      context_(context),
      credentials_(credentials),
      route_(address) {}

Connection::~Connection() { shut(); }

void Connection::open(const std::string& number) {
  static std::atomic<unsigned> opened = 0;
  const auto watcher = "inproc://dkv-monitor-" + std::to_string(++opened);
  socket_ = zmq::socket_t(context_, zmq::socket_type::dealer);
  socket_.set(zmq::sockopt::linger, 0);
  socket_.set(zmq::sockopt::immediate, true);
  socket_.set(zmq::sockopt::connect_timeout, connect_ms);
  socket_.set(zmq::sockopt::handshake_ivl, connect_ms);
  socket_.set(zmq::sockopt::reconnect_ivl, -1);  // never: see above
  socket_.set(zmq::sockopt::heartbeat_ivl, heartbeat_ms);
  socket_.set(zmq::sockopt::heartbeat_timeout, heartbeat_timeout_ms);
  socket_.set(zmq::sockopt::heartbeat_ttl, heartbeat_timeout_ms);
  socket_.set(zmq::sockopt::maxmsgsize, reply_bytes_max);
  socket_.set(zmq::sockopt::ipv6, number.front() == '[');
  if (credentials_) {
    const auto& keys = credentials_->server_keys;
    socket_.set(zmq::sockopt::curve_serverkey, keys[key_ % keys.size()]);
    socket_.set(zmq::sockopt::curve_publickey, credentials_->public_key);
    socket_.set(zmq::sockopt::curve_secretkey, credentials_->secret_key);
  }
  zmq_socket_monitor(socket_.handle(), watcher.c_str(), watched);
  monitor_ = zmq::socket_t(context_, zmq::socket_type::pair);
  monitor_.set(zmq::sockopt::linger, 0);
  monitor_.connect(watcher);
  socket_.connect("tcp://" + number);
}

// The monitor ends first: libzmq's thread waits for ever to tell an event to one that is gone.
void Connection::shut() {
  if (socket_.handle()) zmq_socket_monitor(socket_.handle(), nullptr, 0);
  monitor_.close();
  socket_.close();
}

void Connection::close(Trouble trouble, TimePoint now, std::minstd_rand& random) {
  shut();
  phase_ = Phase::closed;
  trouble_ = trouble;
  route_.seek();
  const auto whole = std::min(reopen_ms_max, reopen_ms_min << std::min(failures_++, 5));
  open_at_ =
      now + Milliseconds(std::uniform_int_distribution<std::int64_t>(whole / 2, whole)(random));
}

void Connection::reconnect() {
  shut();
  phase_ = Phase::closed;
}

Connection::Change Connection::watch(TimePoint now, std::minstd_rand& random) {
  if (phase_ == Phase::closed) {
    if (!wanted || now < open_at_ || route_.sought()) return Change::none;
    const auto number = route_.number();
    if (number.empty()) {
      close(Trouble::unknown, now, random);
      return Change::none;
    }
    try {
      open(number);
      phase_ = Phase::connecting;
    } catch (const zmq::error_t&) {
      close(Trouble::unopened, now, random);
    }
    return Change::none;
  }
  const auto before = phase_;
  zmq::message_t event, endpoint;
  while (wanted && monitor_.recv(event, zmq::recv_flags::dontwait)) {
    (void)monitor_.recv(endpoint, zmq::recv_flags::dontwait);
    std::uint16_t number = 0;
    if (event.size() >= sizeof number) std::memcpy(&number, event.data(), sizeof number);
    if (number == ZMQ_EVENT_CONNECTED) {
      phase_ = Phase::shaking;
    } else if (number == ZMQ_EVENT_HANDSHAKE_SUCCEEDED) {
      phase_ = Phase::ready;
      failures_ = 0;
    } else {
      const bool stranger = phase_ == Phase::shaking;
      if (stranger) ++key_;  // while the servers' pair is being replaced, the trust file names two
      close(stranger ? Trouble::stranger : Trouble::unanswered, now, random);
      if (stranger) return Change::handshake_failed;
      break;
    }
  }
  if (!wanted) close(Trouble::unanswered, now, random);
  if (phase_ == before) return Change::none;
  return phase_ == Phase::ready ? Change::up : before == Phase::ready ? Change::down : Change::none;
}

bool Connection::send(const std::string& frame) {
  if (!ready()) return false;
  return socket_.send(zmq::buffer(frame), zmq::send_flags::dontwait).has_value();
}

bool Connection::receive(zmq::message_t& frame) {
  if (phase_ == Phase::closed || !socket_.recv(frame, zmq::recv_flags::dontwait)) return false;
  if (!frame.more()) return true;
  while (frame.more()) (void)socket_.recv(frame);
  frame.rebuild();  // no node sends several frames: this is nothing
  return true;
}

void Connection::poll_by(std::vector<zmq::pollitem_t>& items) {
  if (phase_ == Phase::closed) return;
  items.push_back({socket_.handle(), 0, ZMQ_POLLIN, 0});
  items.push_back({monitor_.handle(), 0, ZMQ_POLLIN, 0});
}

std::string Connection::trouble() const {
  if (phase_ == Phase::ready) return address + " does not answer in time";
  if (trouble_ == Trouble::unopened)
    return "no socket can be opened to " + address + " (too many open files?)";
  if (trouble_ == Trouble::unknown) return "the host of " + address + " cannot be looked up";
  if (trouble_ == Trouble::unanswered) return "nothing answers at " + address;
  return "what listens at " + address +
         (credentials_ ? " does not prove the server key of the trust file"
                       : " is no node without encryption");
}

}  // namespace dkv
