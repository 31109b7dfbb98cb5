"""A power cut before and after every single step of a disk.

The node has entries of a lost term in its log, replaces them under a new leader, votes, and may
lead. So there is every kind of step: truncation, entries, term and vote, commit, watermark,
state.db. A crash is no damage: whatever its moment, the node must come back with all that it
promised, and become equal to the others. Every world also checks that nothing is promised too early
(`tests.support.simulator.invariants`).
"""

import pytest

from dkv.limits import MS, SECOND
from tests.support.simulator.world import World
from tests.support.stores import FaultInjector


def run_story(fuse: FaultInjector) -> list[str]:
    """Run the story with a fuse in the old leader's disk. Returns the steps of that disk."""
    world = World(seed=11)
    old = world.serve()
    assert world.put(old, b"shared", b"").ok
    world.run(SECOND)
    world.partition(old)
    for key in (b"junk/1", b"junk/2"):
        world.submit(old, "put", {"ttl_ms": 300}, key=key, value=b"")
        world.run(5 * MS)
    world.run_until(lambda: world.leader() != old)
    new = world.leader() or ""
    assert world.put(new, b"kept", b"").ok
    world.run(SECOND)
    world.nodes[old].disk.injector = fuse
    world.heal()
    world.run(300 * MS)
    world.crash(new)  # now the old leader votes, or is elected
    world.run(2 * SECOND)
    if world.nodes[old].actors is not None:
        world.submit(old, "put", key=b"perhaps", value=b"")
        world.run(2 * SECOND)  # time enough for state.db's lazy commit
    steps = fuse.steps
    world.restart(old)
    assert world.nodes[old].exit_error is None, world.nodes[old].exit_error
    world.run(SECOND)
    world.start(new)
    world.run_until(world.is_serving)
    check(world, old)
    return steps


def check(world: World, old: str) -> None:
    leader = world.leader() or ""
    assert world.put(leader, b"after", b"").ok
    commit = world.nodes[leader].raft.commit_index
    world.run_until(lambda: all(n.state.applied_index >= commit for n in world.nodes.values()))
    keys = b"after", b"junk/1", b"junk/2", b"kept", b"shared"
    found = [key for key in keys if world.get(old, key, serializable=True).item]
    assert found == [b"after", b"kept", b"shared"]
    assert len({node.state.state_hash for node in world.nodes.values()}) == 1


STEPS = run_story(FaultInjector())


def test_the_story_has_every_kind_of_step() -> None:
    kinds = {"log.replace", "log.keep", "log.commit", "watermark.write"}
    assert kinds | {"state.add", "state.commit"} == set(STEPS)
    before = STEPS.index("log.commit")
    assert STEPS[before + 1] == "watermark.write"  # a new term is written there at once


@pytest.mark.parametrize("after", [False, True], ids=["before", "after"])
@pytest.mark.parametrize("step", range(len(STEPS)), ids=lambda i: f"{i}-{STEPS[i]}")
def test_a_power_cut_at_any_step_loses_nothing(step: int, after: bool) -> None:
    fuse = FaultInjector()
    fuse.crash_at = step
    fuse.crash_after = after
    run_story(fuse)
    assert fuse.steps == STEPS[: step + 1]


@pytest.mark.parametrize("after", [False, True], ids=["before", "after"])
def test_a_power_cut_during_creation_leaves_a_usable_directory(after: bool) -> None:
    steps = 1
    number = 0
    while number < steps:
        world = World(seed=12)
        disk = world.nodes["n2"].disk
        disk.injector.crash_at = number
        disk.injector.crash_after = after
        world.start()
        assert world.nodes["n2"].actors is None
        steps = max(steps, created_in_steps())
        world.start("n2")
        world.run_until(world.is_serving)
        number += 1


def created_in_steps() -> int:
    world = World(seed=12)
    world.start("n2")
    return len(world.nodes["n2"].disk.injector.steps)
