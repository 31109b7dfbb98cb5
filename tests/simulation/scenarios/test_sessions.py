"""Clients that end without closing their session: new ones get a session, and writes stay
unique."""

import pytest

from dkv.limits import MS, SECOND, SESSION_IDLE_MS, ClusterLimits
from tests.support.seeds import seeds
from tests.support.simulator.world import World

LIMITS = ClusterLimits(sessions_per_name_max=3)
IDLE_US = (SESSION_IDLE_MS + 100) * MS


def place(session: int, sequence: int = 1) -> dict[str, int]:
    return {"session": session, "first": sequence, "lowest": sequence}


@pytest.mark.parametrize("seed", seeds(3))
def test_a_program_that_never_closes_its_sessions_is_not_locked_out(seed: int) -> None:
    """It runs every second, and leaders crash meanwhile."""
    world = World(seed, limits=LIMITS)
    world.serve()
    for number in range(12):
        node = world.names[number % 3]
        assert world.put(node, b"k", b"%d" % number, **place(world.open_session(node))).ok
        if number % 5 == 4:
            world.restart(str(world.leader()))
            world.run_until(world.is_serving)
        world.run(int(1.2 * SECOND))
    assert world.get(node, b"k").item.value == b"11"


@pytest.mark.parametrize("seed", seeds(3))
def test_a_retry_in_an_evicted_session_is_refused_and_not_executed(seed: int) -> None:
    world = World(seed, limits=LIMITS)
    leader = world.serve()
    first = world.open_session(leader)
    assert world.put(leader, b"k", b"once", **place(first)).ok
    world.run(IDLE_US)
    held = [world.open_session(leader) for _ in range(3)]
    retry = world.put(leader, b"k", b"once", **place(first))
    assert retry.code == "session_lost"
    assert world.get(leader, b"k").item.version == 1
    full = world.call(leader, "open_session")  # all three are in use
    assert full.code == "sessions_full"
    assert "has as many sessions as it may, and all are in use" in full.error["words"]
    assert all(world.put(leader, b"k", b"more", **place(session)).ok for session in held)
