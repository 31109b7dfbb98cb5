"""Cuts a node's power before and after every disk operation.

The node is a deposed leader. It replaces its uncommitted entries, votes, and may be elected again.
This covers log truncation, appends, the term and vote, state.db, and the watermark. After any crash
the node must recover everything that it acknowledged, and converge with the other nodes.

A step is one disk operation. A `FaultInjector` records the steps, and cuts the power at step number
`crash_at`.
"""

import pytest

from dkv._limits import MS, SECOND
from tests.support.simulator.world import World
from tests.support.stores import FaultInjector


def run_scenario(injector: FaultInjector) -> list[str]:
    """Run the scenario with faults on the old leader's disk, and return that disk's operations."""
    world = World(seed=11)
    old_leader = world.serve()
    assert world.put(old_leader, b"shared", b"").ok
    world.run(SECOND)
    world.partition(old_leader)
    for key in (b"junk/1", b"junk/2"):
        world.submit(old_leader, "put", {"ttl_ms": 300}, key=key, value=b"")
        world.run(5 * MS)
    world.run_until(lambda: world.leader() != old_leader)
    new_leader = world.leader() or ""
    assert world.put(new_leader, b"kept", b"").ok
    world.run(SECOND)
    world.nodes[old_leader].disk.injector = injector
    world.heal()
    world.run(300 * MS)
    world.crash(new_leader)  # The old leader must now vote or campaign.
    world.run(2 * SECOND)
    if world.nodes[old_leader].actors is not None:
        world.submit(old_leader, "put", key=b"perhaps", value=b"")
        world.run(2 * SECOND)  # Wait for the periodic commit of state.db.
    steps = injector.steps
    world.restart(old_leader)
    assert world.nodes[old_leader].exit_error is None, world.nodes[old_leader].exit_error
    world.run(SECOND)
    world.start(new_leader)
    world.run_until(world.is_serving)
    check_recovery(world, old_leader)
    return steps


def check_recovery(world: World, old_leader: str) -> None:
    """Check that the nodes converge on the committed writes and drop the uncommitted writes."""
    leader = world.leader() or ""
    assert world.put(leader, b"after", b"").ok
    commit_index = world.nodes[leader].raft.commit_index
    world.run_until(
        lambda: all(node.state.applied_index >= commit_index for node in world.nodes.values())
    )
    keys = b"after", b"junk/1", b"junk/2", b"kept", b"shared"
    present_keys = [key for key in keys if world.get(old_leader, key, serializable=True).item]
    assert present_keys == [b"after", b"kept", b"shared"]
    assert len({node.state.state_hash for node in world.nodes.values()}) == 1


STEPS = run_scenario(FaultInjector())


def test_scenario_covers_every_kind_of_disk_operation() -> None:
    kinds = {"log.replace", "log.set_hard_state", "log.commit", "watermark.write"}
    assert kinds | {"state.add", "state.commit"} == set(STEPS)
    commit_step = STEPS.index("log.commit")
    # A new term is written to the watermark immediately.
    assert STEPS[commit_step + 1] == "watermark.write"


@pytest.mark.ci
@pytest.mark.parametrize("after", [False, True], ids=["before", "after"])
@pytest.mark.parametrize("step", range(len(STEPS)), ids=lambda i: f"{i}-{STEPS[i]}")
def test_power_loss_at_any_step_loses_no_data(step: int, after: bool) -> None:
    injector = FaultInjector()
    injector.crash_at = step
    injector.crash_after = after
    run_scenario(injector)
    assert injector.steps == STEPS[: step + 1]


@pytest.mark.parametrize("after", [False, True], ids=["before", "after"])
def test_power_loss_during_first_start_leaves_usable_data_directory(after: bool) -> None:
    steps = 1
    number = 0
    while number < steps:
        world = World(seed=12)
        disk = world.nodes["n2"].disk
        disk.injector.crash_at = number
        disk.injector.crash_after = after
        world.start()
        assert world.nodes["n2"].actors is None
        steps = max(steps, count_creation_steps())
        world.start("n2")
        world.run_until(world.is_serving)
        number += 1


def count_creation_steps() -> int:
    """Return the number of disk operations that create a data directory."""
    world = World(seed=12)
    world.start("n2")
    return len(world.nodes["n2"].disk.injector.steps)
