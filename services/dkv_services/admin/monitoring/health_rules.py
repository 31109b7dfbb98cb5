"""Describe a member's problems, for `dkvctl status`, `health` and `top`, and the dashboard.

The rules extend `dkv_actors.core.health` with conditions that matter only to operators. There are
two sources: the leader's report shows whether a member takes part in replication, and the member's
own status shows whether it can serve clients.

Each function returns a phrase to follow the member's name, such as "has a full disk", or "" if
there is no problem.
"""

from dkv._protocol.status import MemberReport, NodeStatus
from dkv_actors.core.health import MemberHealth, read_problem, space_problem
from dkv_services.formatting.text import format_count, format_size

_DIVERGED_MESSAGE = (
    "has data that differs from another member's, and neither copy has a majority; "
    "see docs/operations/runbooks.md#dkvreplicasdiverged"
)


def problem_seen_by_leader(member: MemberReport) -> str:
    """Return the most important problem in the leader's report about a member."""
    lag = member.lag_entries or 0
    if member.role == "invited":
        return "was added but has not joined yet"
    if not member.alive:
        message = " and is marked for replacement" if member.replaceable else ""
        return f"has been unreachable for {(member.last_contact_ms or 0) / 1000:.0f}s{message}"
    if member.diverged:
        return _DIVERGED_MESSAGE
    health = MemberHealth.from_report(member)
    has_fault = health.stalled or health.disk_pressure
    if member.role == "learner" and member.auto_promote and not has_fault:
        lag_detail = f" ({format_count(lag, 'log entry', 'log entries')} behind)" if lag else ""
        return f"is a learner waiting for promotion{lag_detail}"
    return health.write_problem  # Why the member cannot persist a write, if it cannot.


def self_reported_problem(status: NodeStatus) -> str:
    """Return the most important problem in a node's status."""
    consensus = status.consensus
    state_machine = status.state_machine
    # A hung component, such as the event loop or the log writer, makes the node unfit for reads.
    if message := read_problem(status.node.stalled):
        return message
    wait_reason = status.gateway.unavailable_reason
    if wait_reason or not consensus.leader:
        message = wait_reason or "has no leader"
        unreachable_peers = status.node.unreachable_peers
        reasons = "; ".join(f"{name} at {reason}" for name, reason in unreachable_peers.items())
        return f"{message}; it cannot reach {reasons}" if unreachable_peers else message
    if state_machine.verifying:
        return "is still verifying its data after a restart"
    if state_machine.waiting_for_space:
        return "does not have enough disk space to receive a snapshot; free up space"
    if status.log.disk_pressure:
        return space_problem(status.log.disk_pressure)
    if status.node.connections.full:
        return "has reached its connection limit and is rejecting new clients; check its log"
    if state_machine.quota_reached:
        used, quota = state_machine.live_bytes, state_machine.quota_bytes
        # The alarm stays on for a while below the quota, where writes already succeed.
        condition = "has exceeded" if used >= quota else "is still close to"
        usage = f"{format_size(used)} of {format_size(quota)}"
        return f"{condition} its storage quota ({usage}); delete keys or raise --quota"
    return ""
