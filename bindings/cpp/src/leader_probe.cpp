#include "leader_probe.hpp"

namespace dkv {
namespace {

// A node is silent if it has owed a response for this long, and has sent nothing in that time.
constexpr Milliseconds silence{250};
// The first probes are frequent, and last until an election with the default timeout is over.
// After that the leader is probably just slow, so the interval doubles with each probe.
constexpr int fast_probes = 40;
constexpr int doublings_max = 6;
constexpr Milliseconds interval_min{20};
// The backoff starts over once no probe was needed for this long.
constexpr Milliseconds backoff_reset{10'000};

// Returns since when a node has owed a response, if it owes one.
std::optional<TimePoint> awaited_since(const Connection& node,
                                       const LeaderProbe::Awaited& awaited) {
  const auto found = awaited.find(&node);
  if (found == awaited.end()) return node.liveness.asked_at;
  return std::min(found->second, node.liveness.asked_at.value_or(TimePoint::max()));
}

}  // namespace

LeaderProbe::Actions LeaderProbe::check(const Nodes& nodes, const Awaited& awaited, TimePoint now,
                                        std::minstd_rand& random) {
  check_at_ = now + interval_min;
  Actions actions;
  std::vector<Connection*> candidates;
  bool is_leader_silent = false;
  for (const auto& node : nodes.all()) {
    if (!node->ready()) continue;
    const auto since = awaited_since(*node, awaited);
    const bool is_silent = since && now >= std::max(*since, node->liveness.replied_at) + silence;
    if (node->liveness.is_deposed && is_silent) {
      actions.abandon.push_back(node.get());
      probe_count_ = 0;
    } else if (node->liveness.is_deposed && !since) {
      // The node may hold watches, but only a prompt response can show that it is alive.
      actions.ask.push_back(node.get());
    } else if (nodes.is_leader(*node)) {
      is_leader_silent |= is_silent;
    } else if (!node->liveness.asked_at) {
      candidates.push_back(node.get());
    }
  }
  if (is_leader_silent && now >= probe_at_ && !candidates.empty()) {
    actions.ask.push_back(candidates[random() % candidates.size()]);
    back_off(now);
  }
  return actions;
}

void LeaderProbe::back_off(TimePoint now) {
  if (now >= probe_at_ + backoff_reset) probe_count_ = 0;
  probe_count_ = std::min(probe_count_ + 1, fast_probes + doublings_max);
  probe_at_ = now + interval_min * (1 << std::max(probe_count_ - fast_probes, 0));
}

}  // namespace dkv
