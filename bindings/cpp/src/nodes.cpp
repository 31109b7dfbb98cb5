#include "nodes.hpp"

namespace dkv {

Nodes::Nodes(std::vector<std::string> endpoints, const Credentials* credentials,
             std::minstd_rand& random)
    : credentials_(credentials) {
  std::ranges::shuffle(endpoints, random);  // so that clients spread over the nodes
  for (const auto& address : endpoints)
    if (!find(&Connection::address, address))
      connections_.push_back(std::make_unique<Connection>(context_, address, credentials, true));
}

Connection* Nodes::choose(bool is_write, TimePoint now) {
  const auto is_healthy = [&](Connection* node) {
    return node && node->ready() && now >= node->avoid_until;
  };
  if (auto* node = find(&Connection::name, leader_); is_write && is_healthy(node)) return node;
  if (is_healthy(preferred_)) return preferred_;
  preferred_ = nullptr;
  for (const auto& node : connections_)
    if (node->ready() && (!preferred_ || node->avoid_until < preferred_->avoid_until))
      preferred_ = node.get();
  return preferred_;
}

std::optional<Failure> Nodes::authentication_error() const {
  std::optional<Failure> error;
  for (const auto& node : connections_) {
    if (!node->enabled || node->has_failed()) continue;
    error = node->authentication.error;
    if (!error) break;
  }
  return error;
}

void Nodes::update_members(Connection& from, const msgpack::object& result) {
  const auto members = field<std::vector<msgpack::object>>(result, "members");
  if (!members) return;
  record_leader(from, field<std::string>(result, "leader").value_or(""),
                field<std::int64_t>(result, "term").value_or(0));
  // A node may be configured under an address other than the one it advertises. To avoid duplicate
  // connections, add nodes only once every connected node has reported its name.
  const bool may_add = std::ranges::none_of(connections_, [](const auto& node) {
    return node->connected() && !node->authentication.error && node->name.empty();
  });
  for (const auto& node : connections_) node->enabled = node->configured;
  for (const auto& member : *members) {
    const auto address = field<std::string>(member, "client_address").value_or("");
    if (auto* known = find(&Connection::address, address))
      known->enabled = true;
    else if (may_add && !address.empty() &&
             !find(&Connection::name, field<std::string>(member, "name").value_or("")))
      connections_.push_back(std::make_unique<Connection>(context_, address, credentials_, false));
  }
}

// An error has no term, so it cannot replace a known leader with a node that has just failed.
void Nodes::update_leader(const Connection& from, const Failure& failure, TimePoint now) {
  const auto* named = find(&Connection::name, failure.leader);
  const bool has_failed = named && (named->liveness.is_deposed || now < named->avoid_until);
  if (!failure.leader.empty() && (leader_.empty() || !has_failed)) set_leader(from, failure.leader);
}

// A lagging node may name the leader of an earlier term, which is ignored. Terms are kept per
// connection, because they start over if the cluster is recreated.
void Nodes::record_leader(Connection& from, const std::string& leader, std::int64_t term) {
  if (leader.empty()) {
    if (is_leader(from)) leader_.clear();
    return;
  }
  const auto is_newer = [&](const auto& node) { return node->liveness.term > term; };
  if (std::ranges::any_of(connections_, is_newer)) return;
  from.liveness.term = term;
  set_leader(from, leader);
}

void Nodes::set_leader(const Connection& from, const std::string& leader) {
  for (const auto& node : connections_) {
    if (node->name == leader)
      node->liveness.is_deposed = false;
    else if (is_leader(*node) && node.get() != &from)
      node->liveness.is_deposed = true;
  }
  leader_ = leader;
}

std::string Nodes::describe_failure() const {
  std::string details;
  for (const auto& node : connections_)
    if (node->enabled) details += (details.empty() ? "" : "; ") + node->describe_failure();
  return details;
}

Connection* Nodes::find(const std::string Connection::* attribute, const std::string& value) const {
  for (const auto& node : connections_)
    if (!value.empty() && (*node).*attribute == value) return node.get();
  return nullptr;
}

}  // namespace dkv
