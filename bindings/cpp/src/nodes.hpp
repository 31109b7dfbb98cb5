// The connection pool: discovers members, tracks the leader and selects a node for each request.
//
// Node selection does not affect correctness, because every node accepts every request.
#pragma once

#include "connection.hpp"

namespace dkv {

class Nodes {
 public:
  std::string leader;  // The leader's name, or empty if it is unknown.

  Nodes(std::vector<std::string> endpoints, const Credentials* credentials,
        std::minstd_rand& random);

  // Selects a node, or returns null if none is connected. Writes go to the leader if it is known
  // and healthy. Other requests stick to one healthy node, so that serializable reads do not go
  // back in time.
  Connection* choose(bool is_write, TimePoint now);
  // Updates the pool from a `members` response.
  void update_members(const msgpack::object& members);
  // Explains why no node is responding, for use in error messages.
  std::string describe_failure() const;

  // The list never shrinks: connections to removed members are only disabled.
  const std::vector<std::unique_ptr<Connection>>& all() const { return connections_; }

 private:
  Connection* find(const std::string Connection::* attribute, const std::string& value) const;

  zmq::context_t context_;
  const Credentials* credentials_;
  std::vector<std::unique_ptr<Connection>> connections_;
  Connection* preferred_ = nullptr;
};

}  // namespace dkv
