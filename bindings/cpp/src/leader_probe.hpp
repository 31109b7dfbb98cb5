// Notices that a silent leader has been replaced, without waiting for a request to time out.
//
// A frozen leader keeps its connections open. While it is silent, the client sends probes
// (`members` requests) to the other nodes. It abandons a node only if the node is both silent and
// deposed, because silence alone may mean overload. This is rule C45 of docs/protocol.md.
#pragma once

#include <unordered_map>

#include "nodes.hpp"

namespace dkv {

class LeaderProbe {
 public:
  // For each node that owes a prompt response, when its oldest such request was sent.
  using Awaited = std::unordered_map<const Connection*, TimePoint>;

  struct Actions {
    std::vector<Connection*> ask;      // The nodes to which to send a `members` request.
    std::vector<Connection*> abandon;  // The nodes whose requests should move to other nodes.
  };

  // Returns whether it is time to call `check`.
  bool is_due(TimePoint now) const { return now >= check_at_; }
  // Looks for silent nodes, and returns what the engine must do.
  Actions check(const Nodes& nodes, const Awaited& awaited, TimePoint now,
                std::minstd_rand& random);

 private:
  void back_off(TimePoint now);

  TimePoint check_at_ = {};
  TimePoint probe_at_ = {};
  int probe_count_ = 0;
};

}  // namespace dkv
