"""Tests the eviction of idle sessions, which clients leave behind when they exit uncleanly."""

import pytest

from dkv._limits import MS, SECOND
from dkv_actors.core.limits import SESSION_IDLE_MS, StateLimits
from tests.support.protocol.requests import session_header
from tests.support.seeds import seeds
from tests.support.simulator.world import World

# Each principal may have three sessions.
LIMITS = StateLimits(sessions_per_name_max=3)
IDLE_US = (SESSION_IDLE_MS + 100) * MS


@pytest.mark.parametrize("seed", seeds(3))
def test_client_that_leaks_sessions_is_not_locked_out(seed: int) -> None:
    """The client opens a new session about once per second, while leaders crash."""
    world = World(seed, limits=LIMITS)
    world.serve()
    for number in range(12):
        node = world.names[number % 3]
        assert world.put(node, b"k", b"%d" % number, **session_header(world.open_session(node))).ok
        if number % 5 == 4:
            world.restart(str(world.leader()))
            world.run_until(world.is_serving)
        world.run(int(1.2 * SECOND))
    assert world.get(node, b"k").item.value == b"11"


@pytest.mark.parametrize("seed", seeds(3))
def test_retry_in_evicted_session_is_rejected_and_not_executed(seed: int) -> None:
    world = World(seed, limits=LIMITS)
    leader = world.serve()  # Start all nodes, and wait until they serve clients.
    evicted_session = world.open_session(leader)
    assert world.put(leader, b"k", b"once", **session_header(evicted_session)).ok
    world.run(IDLE_US)
    active_sessions = [world.open_session(leader) for _ in range(3)]
    retry = world.put(leader, b"k", b"once", **session_header(evicted_session))
    assert retry.code == "session_lost"
    assert world.get(leader, b"k").item.version == 1
    rejection = world.call(leader, "open_session")  # All three are in use.
    assert rejection.code == "too_many_sessions"
    assert "session limit reached for" in rejection.error_message
    assert all(
        world.put(leader, b"k", b"more", **session_header(session)).ok
        for session in active_sessions
    )
