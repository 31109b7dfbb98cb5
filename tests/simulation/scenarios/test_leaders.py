"""Tests leader elections and the forwarding of writes to the leader."""

import pytest

from dkv._limits import MS, SECOND
from dkv_actors.core.messages.messages import Propose
from tests.support.protocol.requests import session_header
from tests.support.seeds import seeds
from tests.support.simulator.world import World, accept_all


def test_write_is_immediately_readable_at_the_same_node() -> None:
    world = World(seed=1)
    world.serve()
    for name in world.names:
        assert world.put(name, name.encode(), b"v").ok
        assert world.get(name, name.encode(), serializable=True).item


def test_writes_through_followers_are_batched_into_few_entries() -> None:
    world = World(seed=2)
    leader = world.serve()  # Start all nodes, and wait until they serve clients.
    before = world.nodes[leader].raft.log.last.index
    request_ids = [
        world.submit(name, "put", key=b"%d" % i, value=b"")
        for i in range(50)
        for name in world.names
    ]
    assert all(world.wait_for_outcome(request_id).ok for request_id in request_ids)
    assert world.nodes[leader].raft.log.last.index - before <= 6


@pytest.mark.parametrize("proposal_state", ["in flight", "perhaps in the leader's log"])
@pytest.mark.parametrize("seed", seeds(4))
def test_session_writes_survive_leader_crash(seed: int, proposal_state: str) -> None:
    world = World(seed)
    leader = world.serve()
    follower = next(name for name in world.names if name != leader)
    session = world.open_session(follower)
    request_ids = [
        world.submit(
            follower,
            "put",
            session_header(session, sequence=number) | {"ttl_ms": 10_000},
            key=b"k",
            value=b"%d" % number,
        )
        for number in range(1, 11)
    ]
    if proposal_state == "in flight":
        world.peer_filter = lambda _sender, _receiver, msg: not isinstance(msg, Propose)
    world.run(world.rng.randint(300, 3_000))
    world.crash(leader)
    world.peer_filter = accept_all
    assert all(world.wait_for_outcome(request_id).ok for request_id in request_ids)
    assert world.get(follower, b"k").item.version == 10


@pytest.mark.parametrize("direction", ["both ways", "inbound", "outbound"])
def test_leader_steps_down_without_quorum(direction: str) -> None:
    world = World(seed=3)
    leader = world.serve()
    world.run(SECOND)
    world.partition(leader)
    if direction == "inbound":
        world.blocked = {
            (sender, receiver) for sender, receiver in world.blocked if receiver == leader
        }
    elif direction == "outbound":
        world.blocked = {
            (sender, receiver) for sender, receiver in world.blocked if sender == leader
        }
    world.run_until(lambda: not world.nodes[leader].is_leader, 2 * SECOND)
    others = [name for name in world.names if name != leader]
    world.run_until(lambda: world.is_serving(*others))
    assert world.put(others[0], b"k", b"v").ok
    outcome = world.call(leader, "put", {"ttl_ms": 300}, key=b"k", value=b"w")
    # `applied` states whether a failed request took effect.
    assert outcome.applied in ("no", "unknown")
    world.heal()
    world.run_until(world.is_serving)
    world.run(SECOND)
    assert world.get(leader, b"k").item.value == b"v"


def test_leader_continues_with_one_of_two_followers() -> None:
    world = World(seed=4)
    leader = world.serve()
    # `invariants.leaders` records the leader of every term so far.
    terms = dict(world.invariants.leaders)
    follower = next(name for name in world.names if name != leader)
    world.crash(follower)
    for _ in range(10):
        world.run(SECOND)
        assert world.put(leader, b"k", b"v").ok
    assert world.invariants.leaders == terms


def test_read_without_leader_is_rejected_at_its_deadline() -> None:
    world = World(seed=5)
    leader = world.serve()
    for name in world.names:
        if name != leader:
            world.crash(name)
    world.run(3 * SECOND)
    reply = world.call(leader, "get", {"ttl_ms": 500}, key=b"k")
    assert (reply.code, reply.applied) == ("no_leader", "no")


def test_restarted_follower_of_idle_cluster_serves_without_any_write() -> None:
    """The follower needs an AppendEntries to verify its log before it can commit anything."""
    world = World(seed=6)
    leader = world.serve()
    follower = next(name for name in world.names if name != leader)
    assert world.put(leader, b"k", b"v").ok
    world.run(20 * MS)  # Too short for the follower to persist the commit index.
    last = world.nodes[leader].raft.log.last.index
    world.restart(follower)
    world.run_until(world.is_serving, 2 * SECOND)
    assert world.get(follower, b"k").item.value == b"v"
    assert world.nodes[leader].raft.log.last.index == last


@pytest.mark.parametrize("size", [1, 2, 5])
def test_cluster_of_any_size_serves_while_majority_is_up(size: int) -> None:
    world = World(seed=7, names=[f"n{i}" for i in range(1, size + 1)])
    leader = world.serve()
    assert world.put(world.names[-1], b"k", b"v").ok
    minority = [name for name in world.names if name != leader][: (size - 1) // 2]
    for name in minority:
        world.crash(name)
    assert world.put(leader, b"k", b"w").ok
    for name in minority:
        world.start(name)
    world.run(500 * MS)
    world.run_until(world.is_serving)
    assert world.get(world.names[-1], b"k").item.value == b"w"
