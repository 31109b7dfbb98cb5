"""The rules that derive a member's health from the leader's view and from its own status.

In the leader's view, `heard_ms` is the time since the member's last message, and `promote` marks a
learner that awaits promotion. An invited member was added but has not joined. `space_level` is the
disk pressure: 0 for none, 1 for low space and 2 for critical. `stalled` names a component of the
member that makes no progress.

A node's own status has a section for each of its actors; "machine" is the state machine. `waits`
explains why the node cannot serve, and `checking` is set while it verifies its data at startup.
`turn_began_us` is when the log actor began its current work, or 0 if it is idle.
"""

from typing import Any

import pytest

from dkv.health import MAX_LAG_ENTRIES
from dkv.monitoring.health_rules import problem_seen_by_leader, self_reported_problem


def make_member(role: str = "voter", **overrides: Any) -> dict[str, Any]:
    defaults = {"role": role, "promote": False, "alive": True, "heard_ms": 4, "lag_entries": 0}
    return {**defaults, "space_level": 0, **overrides}


@pytest.mark.parametrize(
    "report",
    [
        make_member(),
        make_member("leader", heard_ms=None, lag_entries=None, space=None),
        make_member(lag_entries=MAX_LAG_ENTRIES),
        make_member("learner", lag_entries=5),  # A permanent learner is not waiting for promotion.
    ],
)
def test_healthy_member_has_no_problem(report: dict[str, Any]) -> None:
    assert problem_seen_by_leader(report) == ""


@pytest.mark.parametrize(
    ("report", "message"),
    [
        (make_member("invited", alive=False), "was added but has not joined yet"),
        (make_member(alive=False, heard_ms=5_400), "has been unreachable for 5s"),
        (
            make_member("learner", promote=True, lag_entries=551),
            "is a learner waiting for promotion (551 log entries behind)",
        ),
        (make_member("learner", promote=True), "is a learner waiting for promotion"),
        (make_member(lag_entries=MAX_LAG_ENTRIES + 1), "is 1,001 entries behind"),
        (make_member(stalled="state"), "is stalled on disk I/O for the database (state.db)"),
        (make_member(stalled="a part of a later version"), "is stalled; check its log"),
        (make_member(lag_ms=4_000), "has stopped acknowledging"),  # As reported by a 0.4 leader.
        (make_member(space_level=1), "is low on disk space"),
    ],
)
def test_unhealthy_member_is_reported_with_a_reason(report: dict[str, Any], message: str) -> None:
    assert problem_seen_by_leader(report).startswith(message)


def make_status(**changes: Any) -> dict[str, Any]:
    defaults = {
        "leader": "n1",
        "checking": False,
        "quota_reached": False,
        "waits": "",
        "space_level": 0,
    }
    section = defaults | changes
    return dict.fromkeys(("gateway", "consensus", "machine", "log"), section)


def test_problems_in_the_nodes_own_status_are_reported() -> None:
    assert self_reported_problem(make_status()) == ""
    for change, message in (
        ({"leader": "", "waits": "it knows no leader and hears nothing of n2"}, "knows no leader"),
        ({"leader": ""}, "has no leader"),
        ({"waits": "it waits for n3"}, "waits for n3"),
        ({"checking": True}, "is still verifying its data"),
        ({"waiting_for_space": True}, "does not have enough disk space"),
        ({"space_level": 2}, "has a full disk"),
        ({"quota_reached": True}, "has exceeded its storage quota"),
    ):
        assert self_reported_problem(make_status(**change)).startswith(message)
    at_connection_limit = {**make_status(), "node": {"connections": {"full": 1}}}
    assert self_reported_problem(at_connection_limit).startswith("has reached its connection limit")


def test_log_actor_blocked_for_seconds_is_reported() -> None:
    def get_problem(started_us: int) -> str:
        others = {"consensus": {"leader": "n1"}, "machine": {}, "gateway": {"now_us": 9_000_000}}
        return self_reported_problem({**others, "log": {"turn_began_us": started_us}})

    assert get_problem(0) == get_problem(8_000_000) == ""
    assert "check the disk" in get_problem(5_000_000)
