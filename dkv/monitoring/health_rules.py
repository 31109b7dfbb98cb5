"""Describe a member's problems, for `dkvctl status`, `health` and `top`, and the dashboard.

The rules extend `dkv.health` with conditions that matter only to operators. There are two sources:
the leader's report shows whether a member takes part in replication, and the member's own status
shows whether it can serve clients.

Each function returns a phrase to follow the member's name, such as "has a full disk", or "" if
there is no problem.
"""

from collections.abc import Mapping
from typing import Any

from dkv.formatting.text import format_count
from dkv.health import MemberHealth, read_problem, space_problem, stalled_parts
from dkv.monitoring.member_list import MemberReport

_DIVERGED_MESSAGE = (
    "has data that differs from another member's, and neither copy has a majority; "
    'see "Replicas differ" in docs/operations/disaster-recovery.md'
)


def problem_seen_by_leader(member: MemberReport) -> str:
    """Return the most important problem in the leader's report about a member."""
    lag = member["lag_entries"] or 0
    if member["role"] == "invited":  # The member was added, but its node has not joined.
        return "was added but has not joined yet"
    if not member["alive"]:
        # On a voter, "promote" means that the member may rejoin with an empty data directory.
        is_replaceable = member["role"] == "voter" and member["promote"]
        message = " and is marked for replacement" if is_replaceable else ""
        # "heard_ms" is the time since the leader last heard from the member.
        return f"has been unreachable for {(member['heard_ms'] or 0) / 1000:.0f}s{message}"
    if member.get("differs"):  # The state hashes differ.
        return _DIVERGED_MESSAGE
    health = MemberHealth.from_response(member)
    # `stalled` names a component that makes no progress. A nonzero space level means that the disk
    # is nearly full.
    has_fault = health.stalled or health.space_level
    # On a learner, "promote" means that it becomes a voter once it has caught up.
    if member["role"] == "learner" and member["promote"] and not has_fault:
        lag_detail = f" ({format_count(lag, 'log entry', 'log entries')} behind)" if lag else ""
        return f"is a learner waiting for promotion{lag_detail}"
    return health.write_problem  # Why the member cannot persist a write, if it cannot.


def self_reported_problem(status: Mapping[str, Any]) -> str:
    """Return the most important problem in a node's status. Older nodes omit some fields."""
    consensus = status["consensus"]
    state_machine = status["machine"]
    # A hung component, such as the event loop or the log writer, makes the node unfit for reads.
    if message := read_problem(stalled_parts(status)):
        return message
    # The gateway is the component that serves clients. "waits" is why it cannot do so yet.
    wait_reason = status["gateway"].get("waits", "")
    if wait_reason or not consensus["leader"]:
        message = str(wait_reason).removeprefix("it ") or "has no leader"
        unreachable_peers = status.get("node", {}).get("unreachable", {})
        reasons = "; ".join(f"{name} at {reason}" for name, reason in unreachable_peers.items())
        return f"{message}; it cannot reach {reasons}" if unreachable_peers else message
    if state_machine.get("checking"):
        return "is still verifying its data after a restart"
    if state_machine.get("waiting_for_space"):
        return "does not have enough disk space to receive a snapshot; free up space"
    if status["log"].get("space_level"):
        return space_problem(status["log"]["space_level"])
    if status.get("node", {}).get("connections", {}).get("full"):
        return "has reached its connection limit and is rejecting new clients; check its log"
    if state_machine.get("quota_reached"):
        return "has exceeded its storage quota; delete keys or raise --quota"
    return ""
