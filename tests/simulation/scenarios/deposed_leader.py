"""Replaces a leader that does not notice, because it does not step down for a minute."""

from dkv._limits import SECOND
from dkv_actors.core.timing import Timing
from tests.support.simulator.world import World

SLOW_STEP_DOWN = Timing(step_down_us=60 * SECOND)


def depose_leader(world: World, old_leader: str) -> str:
    """Partition the leader, write a new value through its successor, and return the successor."""
    world.partition(old_leader)
    world.run_until(lambda: world.leader() != old_leader)
    new_leader = world.leader() or ""
    assert world.put(new_leader, b"k", b"new").ok
    assert world.nodes[old_leader].is_leader  # The old leader has not noticed the election.
    return new_leader


def assert_not_stale(world: World, request: int) -> None:
    """Check that the read either fails or returns the new value."""
    world.run_until(lambda: world.get_outcome(request) is not None)
    reply = world.wait_for_outcome(request, 0)
    assert not reply.ok or reply.item.value == b"new", reply
