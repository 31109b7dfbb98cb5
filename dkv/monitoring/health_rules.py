"""The rules for a healthy member, shared by `status`, `health`, `top` and the dashboard.

Each function returns the problem as the rest of a sentence that begins with the member's name
("is silent for 5 s"), or an empty string if there is none. There are two sources: what the leader
reports about a member (does it take part?), and the member's own status (can it do its work?).
They add to the definitions in `dkv.health` what an operator should know besides.
"""

from typing import Any

from dkv.formatting.text import format_count
from dkv.health import MemberHealth, read_problem, space_problem, stalled_parts

_DIFFERS = (
    "differs in its data from another member, and no majority agrees: "
    'see "Replicas differ" in docs/operations/recovery.md'
)


def problem_seen_by_leader(member: dict[str, Any]) -> str:
    """The problem that the leader reports for a member, as given by `member_list`."""
    lag = member["lag_entries"] or 0
    if member["role"] == "invited":
        return "was invited and has not joined"
    if not member["alive"]:
        given_up = member["role"] == "voter" and member["promote"]
        message = "; a new disk may take its place" if given_up else ""
        return f"is silent for {(member['heard_ms'] or 0) / 1000:.0f} s{message}"
    if member.get("differs"):
        return _DIFFERS
    health = MemberHealth.from_response(member)
    has_fault = health.stalled or health.space_level
    if member["role"] == "learner" and member["promote"] and not has_fault:
        left = f": it still lacks {format_count(lag, 'log entry', 'log entries')}" if lag else ""
        return f"does not vote yet{left}"
    return health.write_problem


def self_reported_problem(status: dict[str, Any]) -> str:
    """The problem that a node's own `status` shows. An older node does not report all fields."""
    consensus = status["consensus"]
    machine = status["machine"]
    if message := read_problem(stalled_parts(status)):
        return message
    waits = status["gateway"].get("waits", "")
    if waits or not consensus["leader"]:
        message = str(waits).removeprefix("it ") or "knows no leader"
        away = status.get("node", {}).get("unreachable", {})
        reasons = "; ".join(f"{name} at {why}" for name, why in away.items())
        return f"{message}, and cannot reach {reasons}" if away else message
    if machine.get("checking"):
        return "is still checking its data after a restart"
    if machine.get("waiting_for_space"):
        return "has no room on its disk for the state that it must receive: free some space"
    if status["log"].get("space_level"):
        return space_problem(status["log"]["space_level"])
    if status.get("node", {}).get("connections", {}).get("full"):
        return "refuses new clients, because too many are connected: its log says what to do"
    if machine.get("quota_reached"):
        return "has reached its quota: delete keys, or raise --quota"
    return ""
