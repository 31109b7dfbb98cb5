// The connection pool: discovers members, tracks the leader and selects a node for each request.
//
// Node selection does not affect correctness, because every node accepts every request.
#pragma once

#include "connection.hpp"

namespace dkv {

class Nodes {
 public:
  Nodes(std::vector<std::string> endpoints, const Credentials* credentials,
        std::minstd_rand& random);

  // Selects a node, or returns null if none is connected. Writes go to the leader if it is known
  // and healthy. Other requests stick to one healthy node, so that serializable reads do not go
  // back in time.
  Connection* choose(bool is_write, TimePoint now);
  // Returns an error if authentication has failed on every reachable node. One failure is not
  // enough, because that node's clock or files may be at fault.
  std::optional<Failure> authentication_error() const;
  // Updates the pool from a `members` response.
  void update_members(Connection& from, const msgpack::object& members);
  // Records the leader hint of an error response.
  void update_leader(const Connection& from, const Failure& failure, TimePoint now);
  bool is_leader(const Connection& node) const { return !leader_.empty() && node.name == leader_; }
  // Explains why no node is responding, for use in error messages.
  std::string describe_failure() const;

  // The list never shrinks: connections to removed members are only disabled.
  const std::vector<std::unique_ptr<Connection>>& all() const { return connections_; }

 private:
  void record_leader(Connection& from, const std::string& leader, std::int64_t term);
  void set_leader(const Connection& from, const std::string& leader);
  Connection* find(const std::string Connection::* attribute, const std::string& value) const;

  zmq::context_t context_;
  const Credentials* credentials_;
  std::vector<std::unique_ptr<Connection>> connections_;
  Connection* preferred_ = nullptr;
  std::string leader_;  // The leader's name, or empty if it is unknown.
};

}  // namespace dkv
