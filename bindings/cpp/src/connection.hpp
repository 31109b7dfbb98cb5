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
  TimePoint replied_at = {};  // When the node last sent anything.
  bool is_deposed = false;    // The node was replaced as the leader, and has sent nothing since.
  std::optional<TimePoint> asked_at = {};  // Since when a `members` response has been awaited.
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
  bool send(const std::string& frame);
  // Returns false if no frame is available.
  bool receive(zmq::message_t& frame);
  void add_poll_items(std::vector<zmq::pollitem_t>& items);
  bool ready() const { return phase_ == Phase::ready; }
  // Explains why the node is not responding, for use in error messages.
  std::string describe_failure() const;

  const std::string address;
  const bool configured;         // Given by the application rather than discovered.
  bool enabled = true;           // A disabled connection is closed and does not reconnect.
  std::string name = {};         // The node's name, from its `members` response.
  std::uint64_t members_id = 0;  // The ID of the latest `members` request.
  // The ID of the latest `authenticate` request, which sends the client certificate.
  std::uint64_t auth_id = 0;
  TimePoint presented_at = {};               // When that request was sent.
  std::optional<Failure> certificate_error;  // Set if the node rejected the certificate.
  // After a failure, other nodes are preferred until this time.
  TimePoint avoid_until = {};
  Liveness liveness = {};

 private:
  enum class Phase { closed, connecting, handshaking, ready };
  enum class FailureCause { unreachable, handshake_failed, unresolved, socket_error };

  void open(const std::string& ip_address);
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
  std::size_t server_key_index_ = 0;
  int failures_ = 0;
};

}  // namespace dkv
