"""Tests that clock jumps, clock drift and outages neither expire sessions nor break elections."""

from dkv._limits import SECOND
from dkv_actors.core.limits import StateLimits
from tests.support.protocol.requests import session_header
from tests.support.simulator.world import World

TEN_YEARS_MS = 10 * 365 * 86_400_000


def test_wall_clock_jump_affects_only_key_timestamps() -> None:
    world = World(seed=1, limits=StateLimits(session_ttl_ms=10_000))
    # `serve` starts the nodes, and returns the name of the leader.
    leader = world.serve()
    session = world.open_session(leader)
    start_us = world.now_us
    # `invariants.leaders` records the leader of every term so far.
    terms = dict(world.invariants.leaders)
    world.nodes[leader].wall_offset_ms = TEN_YEARS_MS
    assert world.put(leader, b"during", b"").ok
    world.run(SECOND)
    world.nodes[leader].wall_offset_ms = 0
    header = session_header(session)
    assert world.put(leader, b"after", b"", **header).ok
    during = world.get(leader, b"during").item.timestamp_ms
    after = world.get(leader, b"after").item.timestamp_ms
    assert TEN_YEARS_MS - 10_000 < during - after < TEN_YEARS_MS
    # Cluster time must not have jumped.
    assert world.nodes[leader].raft.cluster_time_ms <= (world.now_us - start_us) // 1_000 + 1_000
    world.run(5 * SECOND)
    assert world.call(leader, "keep_alive", session=session).ok
    assert world.invariants.leaders == terms


def test_full_outage_does_not_expire_sessions() -> None:
    """Expiry uses a clock that resumes from the last log entry, so downtime does not count."""
    world = World(seed=2, limits=StateLimits(session_ttl_ms=3_000))
    leader = world.serve()
    session = world.open_session(leader)
    for name in world.names:
        world.crash(name)
    world.run(60 * SECOND)
    world.serve()
    header = session_header(session)
    assert world.put("n1", b"k", b"", **header).ok


def test_clocks_at_half_and_double_speed_still_elect_one_leader() -> None:
    world = World(seed=3)
    world.nodes["n1"].clock_rate = 0.5
    world.nodes["n2"].clock_rate = 2.0
    world.serve()
    for number in range(20):
        for name in world.names:
            world.put(name, b"%d" % number, name.encode())
    world.run(10 * SECOND)
    world.run_until(world.is_serving)
    assert world.put("n1", b"k", b"").ok
