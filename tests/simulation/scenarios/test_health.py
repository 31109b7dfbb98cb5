"""`dkvctl health` counts exactly the members that run, however shortly before it others died."""

from random import Random
from typing import Any

import pytest

from dkv.cli.ctl.commands.health import without
from dkv.cli.ctl.fresh_survey import fresh_survey
from dkv.limits import MS, SECOND
from dkv.raft.core import SPACE_CRITICAL
from tests.harness.world import World


@pytest.mark.parametrize("age_ms", [5, 90, 600, 1_500])
@pytest.mark.parametrize("leader_dies", ["never", "before", "meanwhile"])
def test_the_members_that_are_called_alive_are_those_that_run(
    leader_dies: str, age_ms: int
) -> None:
    """A follower dies `age_ms` before the command. A new leader begins as if it had heard it."""
    world = World(seed=age_ms, names=("n1", "n2", "n3", "n4", "n5"))
    leader = world.serve()
    asked, follower = Random(age_ms).sample(sorted(set(world.names) - {leader}), 2)
    world.crash(follower)
    if leader_dies == "before":
        world.crash(leader)
    world.run(age_ms * MS)

    def ask() -> dict[str, Any]:
        world.run_until(world.is_serving)
        survey: dict[str, Any] = world.manage(asked, "member_list")
        if leader_dies == "meanwhile" and leader in world.running():
            world.crash(leader)
        return survey

    survey = fresh_survey(
        ask,
        timeout_s=5,
        now_s=lambda: world.now_us / SECOND,
        sleep=lambda seconds: world.run(int(seconds * SECOND)),
    )
    assert {m["name"] for m in survey["members"] if m["alive"]} == set(world.running())


@pytest.mark.parametrize("size", [2, 3, 4, 5])
def test_members_may_stop_exactly_as_long_as_writes_go_on_without_them(size: int) -> None:
    world = World(seed=size, names=[f"n{number}" for number in range(size)])
    leader = world.serve()
    for name in sorted(set(world.names) - {leader}):
        _message, record, problems = without(world.manage(leader, "member_list"), {name})
        world.crash(name)
        is_written = world.call(leader, "put", {"ttl_ms": 500}, key=b"k", value=b"v").ok
        assert (record["may_stop"], not problems) == (is_written, is_written)
        if not is_written:
            return
        world.run(2 * SECOND)
    raise AssertionError("the leader wrote alone")


@pytest.mark.parametrize("space_level", [1, SPACE_CRITICAL])
def test_a_member_may_not_stop_if_writes_then_need_a_full_disk(space_level: int) -> None:
    world = World(seed=1)
    leader = world.serve()
    full, name = sorted(set(world.names) - {leader})
    world.nodes[full].disk.space_level = space_level
    world.run(5 * SECOND)
    survey = world.manage(leader, "member_list")
    world.crash(name)
    is_written = world.call(leader, "put", {"ttl_ms": 500}, key=b"k", value=b"v").ok
    assert without(survey, {name})[1]["may_stop"] == is_written
    assert without(survey, {full})[1]["may_stop"]
