"""Elections, and how writes through any node reach the leader."""

import pytest

from dkv.limits import MS, SECOND
from dkv.messages.messages import Propose
from tests.support.seeds import seeds
from tests.support.simulator.world import World, accept_all


def test_a_write_through_any_node_can_be_read_there_at_once() -> None:
    world = World(seed=1)
    world.serve()
    for name in world.names:
        assert world.put(name, name.encode(), b"v").ok
        assert world.get(name, name.encode(), serializable=True).item


def test_writes_through_followers_are_batched_into_few_entries() -> None:
    world = World(seed=2)
    leader = world.serve()
    before = world.nodes[leader].raft.tail.last.index
    asked = [
        world.submit(n, "put", key=b"%d" % i, value=b"") for i in range(50) for n in world.names
    ]
    assert all(world.wait_for_outcome(request).ok for request in asked)
    assert world.nodes[leader].raft.tail.last.index - before <= 6


@pytest.mark.parametrize("lost", ["on their way", "perhaps in the leader's log"])
@pytest.mark.parametrize("seed", seeds(4))
def test_writes_of_a_session_outlive_the_crash_of_the_leader(seed: int, lost: str) -> None:
    world = World(seed)
    leader = world.serve()
    follower = next(n for n in world.names if n != leader)
    session = world.open_session(follower)
    asked = [
        world.submit(
            follower,
            "put",
            {"session": session, "first": number, "lowest": 1, "ttl_ms": 10_000},
            key=b"k",
            value=b"%d" % number,
        )
        for number in range(1, 11)
    ]
    if lost == "on their way":
        world.peer_filter = lambda _a, _b, x: not isinstance(x, Propose)
    world.run(world.rng.randint(300, 3_000))
    world.crash(leader)
    world.peer_filter = accept_all
    assert all(world.wait_for_outcome(request).ok for request in asked)
    assert world.get(follower, b"k").item.version == 10


@pytest.mark.parametrize("direction", ["both ways", "its incoming letters", "its outgoing letters"])
def test_a_leader_without_answers_of_a_majority_steps_down(direction: str) -> None:
    world = World(seed=3)
    leader = world.serve()
    world.run(SECOND)
    world.partition(leader)
    if direction == "its incoming letters":
        world.blocked = {(a, b) for a, b in world.blocked if b == leader}
    elif direction == "its outgoing letters":
        world.blocked = {(a, b) for a, b in world.blocked if a == leader}
    world.run_until(lambda: not world.nodes[leader].is_leader, 2 * SECOND)
    others = [n for n in world.names if n != leader]
    world.run_until(lambda: world.is_serving(*others))
    assert world.put(others[0], b"k", b"v").ok
    cut_off = world.call(leader, "put", {"ttl_ms": 300}, key=b"k", value=b"w")
    assert cut_off.applied in ("no", "unknown")
    world.heal()
    world.run_until(world.is_serving)
    world.run(SECOND)
    assert world.get(leader, b"k").item.value == b"v"


def test_a_leader_with_answers_of_one_of_two_followers_continues() -> None:
    world = World(seed=4)
    leader = world.serve()
    terms = dict(world.invariants.leaders)
    lost = next(n for n in world.names if n != leader)
    world.crash(lost)
    for _ in range(10):
        world.run(SECOND)
        assert world.put(leader, b"k", b"v").ok
    assert world.invariants.leaders == terms


def test_a_read_without_a_leader_is_refused_at_its_deadline() -> None:
    world = World(seed=5)
    leader = world.serve()
    for name in world.names:
        if name != leader:
            world.crash(name)
    world.run(3 * SECOND)
    reply = world.call(leader, "get", {"ttl_ms": 500}, key=b"k")
    assert (reply.code, reply.applied) == ("no_leader", "no")


def test_a_restarted_follower_of_an_idle_cluster_serves_without_any_write() -> None:
    """It knows no commit index until an Append of this term has verified its log, so the leader
    must send one."""
    world = World(seed=6)
    leader = world.serve()
    follower = next(n for n in world.names if n != leader)
    assert world.put(leader, b"k", b"v").ok
    world.run(20 * MS)  # its watermark knows of no commit yet
    last = world.nodes[leader].raft.tail.last.index
    world.restart(follower)
    world.run_until(world.is_serving, 2 * SECOND)
    assert world.get(follower, b"k").item.value == b"v"
    assert world.nodes[leader].raft.tail.last.index == last


@pytest.mark.parametrize("size", [1, 2, 5])
def test_clusters_of_other_sizes_serve_while_a_majority_lives(size: int) -> None:
    world = World(seed=7, names=[f"n{i}" for i in range(1, size + 1)])
    leader = world.serve()
    assert world.put(world.names[-1], b"k", b"v").ok
    spare = [n for n in world.names if n != leader][: (size - 1) // 2]
    for name in spare:
        world.crash(name)
    assert world.put(leader, b"k", b"w").ok
    for name in spare:
        world.start(name)
    world.run(500 * MS)
    world.run_until(world.is_serving)
    assert world.get(world.names[-1], b"k").item.value == b"w"
