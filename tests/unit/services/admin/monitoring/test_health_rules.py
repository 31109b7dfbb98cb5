"""The rules that derive a member's health from the leader's view and from its own status."""

from typing import Any

import pytest
from msgspec.structs import replace

from dkv._protocol.status import (
    ConnectionCounts,
    ConsensusStatus,
    GatewayStatus,
    LogStatus,
    MemberReport,
    NodeStatus,
    ProcessStatus,
    StateMachineStatus,
)
from dkv_actors.core.health import MAX_LAG_ENTRIES
from dkv_services.admin.monitoring.health_rules import problem_seen_by_leader, self_reported_problem


def make_member(role: str = "voter", **overrides: Any) -> MemberReport:
    healthy = MemberReport(role=role, alive=True, last_contact_ms=4, lag_entries=0, disk_pressure=0)
    return replace(healthy, **overrides)


@pytest.mark.parametrize(
    "report",
    [
        make_member(),
        make_member("leader", last_contact_ms=None, lag_entries=None, disk_pressure=None),
        make_member(lag_entries=MAX_LAG_ENTRIES),
        make_member("learner", lag_entries=5),  # A permanent learner is not waiting for promotion.
    ],
)
def test_healthy_member_has_no_problem(report: MemberReport) -> None:
    assert problem_seen_by_leader(report) == ""


@pytest.mark.parametrize(
    ("report", "message"),
    [
        (make_member("invited", alive=False), "was added but has not joined yet"),
        (make_member(alive=False, last_contact_ms=5_400), "has been unreachable for 5s"),
        (
            make_member("learner", auto_promote=True, lag_entries=551),
            "is a learner waiting for promotion (551 log entries behind)",
        ),
        (make_member("learner", auto_promote=True), "is a learner waiting for promotion"),
        (make_member(lag_entries=MAX_LAG_ENTRIES + 1), "is 1,001 entries behind"),
        (make_member(stalled="state"), "is stalled on disk I/O for the database (state.db)"),
        (make_member(stalled="a part of a later version"), "is stalled; check its log"),
        (make_member(alive=False, replaceable=True), "has been unreachable for 0s and is marked"),
        (make_member(disk_pressure=1), "is low on disk space"),
    ],
)
def test_unhealthy_member_is_reported_with_a_reason(report: MemberReport, message: str) -> None:
    assert problem_seen_by_leader(report).startswith(message)


def test_problems_in_the_nodes_own_status_are_reported() -> None:
    healthy = NodeStatus(consensus=ConsensusStatus(leader="n1"))
    assert self_reported_problem(healthy) == ""
    for section, value, message in (
        ("consensus", ConsensusStatus(), "has no leader"),
        ("gateway", GatewayStatus(unavailable_reason="waits for n3"), "waits for n3"),
        ("state_machine", StateMachineStatus(verifying=True), "is still verifying its data"),
        ("state_machine", StateMachineStatus(waiting_for_space=True), "does not have enough disk"),
        ("state_machine", StateMachineStatus(quota_reached=True), "has exceeded its storage quota"),
        ("log", LogStatus(disk_pressure=2), "has a full disk"),
        (
            "node",
            ProcessStatus(connections=ConnectionCounts(full=True)),
            "has reached its connection limit",
        ),
        ("node", ProcessStatus(stalled=["log"]), "is stalled on disk I/O"),
    ):
        assert self_reported_problem(replace(healthy, **{section: value})).startswith(message)


@pytest.mark.parametrize(("used", "condition"), [(100, "has exceeded"), (99, "is still close to")])
def test_quota_alarm_shows_the_usage(used: int, condition: str) -> None:
    state = StateMachineStatus(quota_reached=True, live_bytes=used, quota_bytes=100)
    status = NodeStatus(consensus=ConsensusStatus(leader="n1"), state_machine=state)
    expected = f"{condition} its storage quota ({used} bytes of 100 bytes)"
    assert self_reported_problem(status).startswith(expected)


def test_node_without_a_leader_gives_its_own_reason() -> None:
    status = NodeStatus(gateway=GatewayStatus(unavailable_reason="cannot reach n2"))
    assert self_reported_problem(status) == "cannot reach n2"
