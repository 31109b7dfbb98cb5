// The connection to one node: a DEALER socket and its ZeroMQ monitor.
//
// The socket is replaced after every failure, because libzmq does not retry some failed handshakes
// and cannot change a socket's key or address.
#pragma once

#include <zmq.hpp>

#include "credentials.hpp"
#include "message.hpp"
#include "resolver.hpp"

namespace dkv {

// What a connection has shown of its node's liveness and leadership. A new connection resets it.
struct Liveness {
  std::int64_t term = 0;      // The Raft term in which the node last reported a leader.
  TimePoint replied_at = {};  // When the node last sent anything but a progress notice.
  bool is_deposed = false;    // The node was replaced as the leader, and has sent nothing since.
  std::optional<TimePoint> asked_at = {};  // Since when a `members` response has been awaited.
};

// The exchange of certificates, which must succeed before a connection carries other requests.
struct Authentication {
  bool is_accepted = false;           // Each side has accepted the other's certificate.
  std::uint64_t request_id = 0;       // The ID of the `authenticate` request, once it is sent.
  TimePoint retry_at = {};            // When to repeat that request, unless it has succeeded.
  std::optional<Failure> error = {};  // Set if either side has rejected the other's certificate.
};

class Connection {
 public:
  enum class Change { none, up, down, handshake_failed };

  // `credentials` is null for an unencrypted cluster.
  Connection(zmq::context_t& context, std::string address, const Credentials* credentials,
             bool configured);
  ~Connection();

  // Opens the socket if a reconnect is due, processes monitor events and returns the state change.
  Change update(TimePoint now, std::minstd_rand& random);
  // Closes the socket. A later `update` opens a new one with the current credentials.
  void reconnect();
  bool send(const std::string& frame) { return ready() && send_unauthenticated(frame); }
  bool send_unauthenticated(const std::string& frame);
  // Returns false if no frame is available.
  bool receive(zmq::message_t& frame);
  void add_poll_items(std::vector<zmq::pollitem_t>& items);
  bool connected() const { return phase_ == Phase::connected; }
  bool ready() const { return connected() && (!credentials_ || authentication.is_accepted); }
  // Whether the connection is down because of a failure, rather than still being opened.
  bool has_failed() const { return failures_ > 0; }
  const std::string& server_key() const { return server_key_; }
  // Explains why the node is not responding, for use in error messages.
  std::string describe_failure() const;

  const std::string address;
  const bool configured;         // Given by the application rather than discovered.
  bool enabled = true;           // A disabled connection is closed and does not reconnect.
  std::string name = {};         // The node's name, from its `members` response.
  std::uint64_t members_id = 0;  // The ID of the latest `members` request.
  Authentication authentication = {};
  // After a failure, other nodes are preferred until this time.
  TimePoint avoid_until = {};
  Liveness liveness = {};

 private:
  enum class Phase { closed, connecting, handshaking, connected };
  enum class FailureCause { unreachable, handshake_failed, unresolved, socket_error };

  void open(const std::string& ip_address);
  bool select_next_server_key();
  void close_sockets();
  void close(FailureCause cause, TimePoint now, std::minstd_rand& random);

  zmq::context_t& context_;
  const Credentials* credentials_;
  Resolver resolver_;
  zmq::socket_t socket_, monitor_;
  Phase phase_ = Phase::closed;
  // Why the last connection attempt failed.
  FailureCause failure_cause_ = FailureCause::unreachable;
  TimePoint open_at_ = {};
  std::string server_key_;
  std::size_t failed_keys_ = 0;  // How many server keys have failed since the last backoff.
  int failures_ = 0;
};

}  // namespace dkv
