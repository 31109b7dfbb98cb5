// One node's socket, and the monitor that tells how it fares.
//
// Owns the life of a DEALER: opened, connected, and after each failure replaced by a new one. For
// libzmq gives some handshakes up for good, and never changes the key of a socket, nor the address.
// It knows bytes, not messages.
#pragma once

#include <zmq.hpp>

#include "credentials.hpp"
#include "message.hpp"
#include "route.hpp"

namespace dkv {

class Connection {
 public:
  enum class Change { none, up, down, handshake_failed };

  // `credentials`: null for a cluster without encryption.
  Connection(zmq::context_t& context, std::string address, const Credentials* credentials,
             bool configured);
  ~Connection();

  // Opens the socket where that is due, and reads what the monitor has noticed.
  Change watch(TimePoint now, std::minstd_rand& random);
  // Closes the socket. A later `watch` opens a new one, with the current credentials.
  void reconnect();
  bool send(const std::string& frame);
  // False: nothing has arrived.
  bool receive(zmq::message_t& frame);
  void poll_by(std::vector<zmq::pollitem_t>& items);
  bool ready() const { return phase_ == Phase::ready; }
  // Why it is not ready, for a person.
  std::string trouble() const;

  const std::string address;
  const bool configured;           // named by the application, not learned
  bool wanted = true;              // false: it is closed, and stays so
  std::string name = {};           // the node's, once it has said so on this connection
  std::uint64_t members_id = 0;    // of the newest question for the members
  std::uint64_t present_id = 0;    // of the newest `present`
  TimePoint presented = {};        // when that was sent
  std::optional<Failure> refusal;  // what was said to it, if the certificate was refused
  TimePoint avoid_until = {};

 private:
  enum class Phase { closed, connecting, shaking, ready };
  enum class Trouble { unanswered, stranger, unknown, unopened };

  void open(const std::string& number);
  void shut();
  void close(Trouble trouble, TimePoint now, std::minstd_rand& random);

  zmq::context_t& context_;
  const Credentials* credentials_;
  Route route_;
  zmq::socket_t socket_, monitor_;
  Phase phase_ = Phase::closed;
  Trouble trouble_ = Trouble::unanswered;  // until it is ready
  TimePoint open_at_ = {};
  std::size_t key_ = 0;
  int failures_ = 0;
};

}  // namespace dkv
