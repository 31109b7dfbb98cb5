"""Whether a member is healthy, by the leader's report and by its own status."""

from typing import Any

import pytest

from dkv.health import MAX_LAG_ENTRIES
from dkv.monitoring.health_rules import problem_seen_by_leader, self_reported_problem


def member(role: str = "voter", **more: Any) -> dict[str, Any]:
    known = {"role": role, "promote": False, "alive": True, "heard_ms": 4, "lag_entries": 0}
    return {**known, "space_level": 0, **more}


@pytest.mark.parametrize(
    "well",
    [
        member(),
        member("leader", heard_ms=None, lag_entries=None, space=None),
        member(lag_entries=MAX_LAG_ENTRIES),
        member("learner", lag_entries=5),  # it was added to stay a learner
    ],
)
def test_a_member_that_does_its_duty_is_healthy(well: dict[str, Any]) -> None:
    assert problem_seen_by_leader(well) == ""


@pytest.mark.parametrize(
    ("ill", "words"),
    [
        (member("invited", alive=False), "was invited and has not joined"),
        (member(alive=False, heard_ms=5_400), "is silent for 5 s"),
        (
            member("learner", promote=True, lag_entries=551),
            "does not vote yet: it still lacks 551 log entries",
        ),
        (member("learner", promote=True), "does not vote yet"),
        (member(lag_entries=MAX_LAG_ENTRIES + 1), "is 1,001 entries behind"),
        (member(stalled="state"), "has waited for its disk for seconds (state.db)"),
        (member(stalled="a part of a later version"), "is stalled"),
        (member(lag_ms=4_000), "has stored no new entries"),  # from a leader of version 0.4
        (member(space_level=1), "has a disk that is nearly full"),
    ],
)
def test_a_member_that_does_not_is_reported_with_the_reason(
    ill: dict[str, Any], words: str
) -> None:
    assert problem_seen_by_leader(ill).startswith(words)


def status(**changes: Any) -> dict[str, Any]:
    known = {
        "leader": "n1",
        "checking": False,
        "quota_reached": False,
        "waits": "",
        "space_level": 0,
    }
    found = known | changes
    return dict.fromkeys(("gateway", "consensus", "machine", "log"), found)


def test_a_node_is_also_judged_by_its_own_status() -> None:
    assert self_reported_problem(status()) == ""
    for change, words in (
        ({"leader": "", "waits": "it knows no leader and hears nothing of n2"}, "knows no leader"),
        ({"leader": ""}, "knows no leader"),
        ({"waits": "it waits for n3"}, "waits for n3"),
        ({"checking": True}, "is still checking its data"),
        ({"waiting_for_space": True}, "has no room on its disk"),
        ({"space_level": 2}, "has a full disk"),
        ({"quota_reached": True}, "has reached its quota"),
    ):
        assert self_reported_problem(status(**change)).startswith(words)
    full = {**status(), "node": {"connections": {"full": 1}}}
    assert self_reported_problem(full).startswith("refuses new clients")


def test_a_log_that_is_in_one_turn_for_seconds_is_a_problem() -> None:
    def problem(began_us: int) -> str:
        others = {"consensus": {"leader": "n1"}, "machine": {}, "gateway": {"now_us": 9_000_000}}
        return self_reported_problem({**others, "log": {"turn_began_us": began_us}})

    assert problem(0) == problem(8_000_000) == ""
    assert "check the disk" in problem(5_000_000)
