"""Linearizable reads are never stale, even if a deposed leader is asked (ReadIndex, thesis §6.4).

CheckQuorum would hide most mistakes here, so these leaders do not step down for a minute.
"""

from collections.abc import Callable
from typing import Any

import pytest

from dkv.limits import MS, SECOND, Timing
from dkv.messages.address import Peer
from dkv.messages.codec import decode_frame, encode_frame
from dkv.messages.messages import AppendEntries, Commit, Heartbeat, HeartbeatResponse, ReadIndex
from tests.support.requests import pick_follower
from tests.support.seeds import seeds
from tests.support.simulator.world import World

STUBBORN = Timing(step_down_us=60 * SECOND)


def deposed(world: World, old: str) -> str:
    """Cut the old leader off, let another be elected, and write to it. Returns its name."""
    world.partition(old)
    world.run_until(lambda: world.leader() != old)
    new = world.leader() or ""
    assert world.put(new, b"k", b"new").ok
    assert world.nodes[old].is_leader  # it still believes that it leads
    return new


def assert_not_stale(world: World, request: int) -> None:
    world.run_until(lambda: world.get_outcome(request) is not None)
    reply = world.wait_for_outcome(request, 0)
    assert not reply.ok or reply.item.value == b"new", reply


@pytest.mark.parametrize("seed", seeds(4))
def test_a_deposed_leader_that_does_not_know_it_answers_no_read(seed: int) -> None:
    world = World(seed, timing=STUBBORN)
    old = world.serve()
    assert world.put(old, b"k", b"old").ok
    deposed(world, old)
    asked = world.submit(old, "get", {"ttl_ms": 60_000}, key=b"k")
    world.run(5 * SECOND)
    assert world.get_outcome(asked) is None
    world.heal()
    assert_not_stale(world, asked)
    assert world.wait_for_outcome(asked, 0).ok


@pytest.mark.parametrize("copies", [1, 3])
@pytest.mark.parametrize("seed", seeds(4))
def test_late_acknowledgements_of_earlier_rounds_confirm_no_read(seed: int, copies: int) -> None:
    """The old leader's last rounds were acknowledged while it led. These acknowledgements arrive
    late, perhaps several times, after another leader was written to and after the read began."""
    world = World(seed, timing=STUBBORN)
    old = world.serve()
    assert world.put(old, b"k", b"old").ok
    world.peer_filter = lambda _a, b, x: not (b == old and isinstance(x, HeartbeatResponse))
    world.run(350 * MS)
    deposed(world, old)
    late = world.submit(old, "get", {"ttl_ms": 60_000}, key=b"k")
    world.run(20 * MS)
    assert len(world.held_frames) >= 4
    world.held_frames[:] = [frame for frame in world.held_frames if frame[1] == old] * copies
    world.rng.shuffle(world.held_frames)
    world.release_held_frames()
    world.run(50 * MS)
    assert world.get_outcome(late) is None
    world.heal()
    assert_not_stale(world, late)


def test_a_read_does_not_join_a_round_that_is_under_way() -> None:
    """1. n1's round is acknowledged by all. These letters are on their way when n1 pauses.
    2. n1 is cut off together with n2, whose clock is slow. The others elect a leader and write.
    3. n2 asks n1 for a read. n1 wakes and finds the request, and after it the acknowledgements."""
    world = World(seed=5, names=("n1", "n2", "n3", "n4", "n5"), timing=STUBBORN)
    slow = "n2"
    world.nodes[slow].clock_rate = 0.4
    old = world.serve()
    others = [n for n in world.names if n not in (old, slow)]
    assert len(others) == 3
    assert world.put(old, b"k", b"old").ok
    world.run(SECOND)
    world.peer_filter = lambda a, _b, x: not (isinstance(x, HeartbeatResponse) and a in others)
    world.run_until(lambda: len(world.held_frames) == len(others))
    world.pause(old)
    world.partition(old, slow)
    world.run_until(lambda: world.leader() in others)
    assert world.put(world.leader() or "", b"k", b"new").ok
    assert world.nodes[slow].raft.role.leader.name == old
    late = world.submit(slow, "get", {"ttl_ms": 60_000}, key=b"k")
    world.run(5 * MS)
    world.held_frames[:] = [frame for frame in world.held_frames if frame[1] == old]
    world.release_held_frames()
    world.resume(old)
    world.run(50 * MS)
    assert world.get_outcome(late) is None
    world.heal()
    assert_not_stale(world, late)


@pytest.mark.parametrize("asked_while", ["paused", "awake"])
@pytest.mark.parametrize("seed", seeds(6))
def test_a_leader_that_slept_through_an_election_returns_no_stale_value(
    seed: int, asked_while: str
) -> None:
    world = World(seed, timing=STUBBORN if seed % 2 else None)
    old = world.serve()
    assert world.put(old, b"k", b"old").ok
    world.pause(old)
    world.run_until(lambda: world.leader() != old or not world.nodes[old].paused, 5 * SECOND)
    new = world.leader() or ""
    assert world.put(new, b"k", b"new").ok
    asked: list[int] = []
    if asked_while == "paused":
        asked.append(world.submit(old, "get", key=b"k"))
    world.resume(old)
    for _ in range(20):
        asked.append(world.submit(old, "get", key=b"k"))
        world.run(world.rng.randint(50, 400))
    for request in asked:
        assert_not_stale(world, request)
    assert any(world.wait_for_outcome(r, 0).ok for r in asked)


def read_under_a_new_leader(seed: int, *, is_relayed: bool) -> None:
    """Its log has the acknowledged write, but it does not know yet that this is committed."""
    world = World(seed)
    old = world.serve()
    assert world.put(old, b"k", b"old").ok
    world.run(SECOND)
    known = world.nodes[old].raft.commit_index
    world.peer_filter = lambda _a, _b, x: not isinstance(x, Commit | Heartbeat)
    assert world.put(old, b"k", b"new").ok
    world.crash(old)
    followers = world.running()
    assert all(world.nodes[n].raft.commit_index == known for n in followers)

    def only_heartbeats(_sender: str, _receiver: str, msg: Any) -> bool:
        return not isinstance(msg, AppendEntries | Commit)

    world.peer_filter = only_heartbeats
    world.run_until(lambda: world.leader() in followers)
    new = world.leader() or ""
    reader = next(name for name in followers if (name != new) == is_relayed)
    asked = world.submit(reader, "get", {"ttl_ms": 60_000}, key=b"k")
    world.run(SECOND)
    assert world.nodes[new].raft.commit_index == known
    assert world.get_outcome(asked) is None
    world.release_held_frames()
    assert world.wait_for_outcome(asked).item.value == b"new"


def read_at_a_new_leader(seed: int) -> None:
    read_under_a_new_leader(seed, is_relayed=False)


def read_relayed_to_a_new_leader(seed: int) -> None:
    read_under_a_new_leader(seed, is_relayed=True)


def read_beside_a_deposed_leader(world: World, old: str, reader: str) -> None:
    """The two are cut off together, and the others take a write."""
    assert world.put(old, b"k", b"old").ok
    world.partition(old, reader)
    world.run_until(lambda: world.leader() != old)
    assert world.put(world.leader() or "", b"k", b"new").ok
    asked = world.submit(reader, "get", {"ttl_ms": 60_000}, key=b"k")
    world.run(SECOND)
    world.heal()
    assert_not_stale(world, asked)


def read_relayed_by_one_of_five(seed: int) -> None:
    world = World(seed, names=("n1", "n2", "n3", "n4", "n5"), timing=STUBBORN)
    old = world.serve()
    read_beside_a_deposed_leader(world, old, pick_follower(world))


def read_relayed_by_a_learner(seed: int) -> None:
    world = World(seed, timing=STUBBORN)
    old = world.serve()
    world.join("n4", old, learner=True)
    world.run_until(world.is_serving)
    read_beside_a_deposed_leader(world, old, "n4")


def read_of_a_later_term(seed: int) -> None:
    """A read for the new leader reaches the deposed one, as if the two had one address. Its sender
    has acknowledged the new write, and does not know yet that it is committed."""
    world = World(seed, timing=STUBBORN)
    old = world.serve()
    assert world.put(old, b"k", b"old").ok
    new = deposed(world, old)
    reader = next(name for name in world.names if name not in (old, new))
    world.peer_filter = lambda _a, _b, x: not isinstance(x, Commit | Heartbeat | ReadIndex)
    assert world.put(new, b"k", b"newest").ok
    asked = world.submit(reader, "get", {"ttl_ms": 60_000}, key=b"k")
    world.run(5 * MS)
    (relayed,) = [
        x for *_, frame in world.held_frames for x in decode_frame(frame)[1] if type(x) is ReadIndex
    ]
    envelope = world.nodes[reader].actors.consensus._peer_filter.make_envelope(Peer(old, 0, 0))  # type: ignore[union-attr]
    world.blocked.discard((old, reader))
    world.receive(reader, old, encode_frame(envelope, [relayed]))
    world.run(5 * MS)
    world.heal()
    world.release_held_frames()
    assert world.wait_for_outcome(asked).item.value == b"newest"


@pytest.mark.parametrize("seed", seeds(2))
@pytest.mark.parametrize(
    "story",
    [
        read_at_a_new_leader,
        read_relayed_to_a_new_leader,
        read_relayed_by_one_of_five,
        read_relayed_by_a_learner,
        read_of_a_later_term,
    ],
)
def test_a_read_that_needs_more_than_its_sender_is_not_stale(
    story: Callable[[int], None], seed: int
) -> None:
    story(seed)


@pytest.mark.parametrize("seed", seeds(3))
def test_a_read_through_any_node_sees_every_write_acknowledged_before_it(seed: int) -> None:
    world = World(seed)
    world.serve()
    world.loss = 0.05
    world.duplication = 0.30
    last = 0
    for number in range(60):
        through = world.rng.choice(world.names)
        if world.put(through, b"k", b"%d" % number, ttl_ms=1_000).ok:
            last = number
        reply = world.get(world.rng.choice(world.names), b"k")
        assert not reply.ok or int(reply.item.value if reply.item else 0) >= last
    assert last > 30


def test_a_serializable_read_says_when_the_node_last_heard_from_a_leader() -> None:
    world = World(seed=7)
    leader = world.serve()
    follower = next(n for n in world.names if n != leader)
    assert world.put(follower, b"k", b"v").ok
    assert world.get(follower, b"k", serializable=True).item.value == b"v"  # its own write
    world.partition(follower)
    world.run(3 * SECOND)
    reply = world.get(follower, b"k", serializable=True)
    assert reply.item.value == b"v"
    assert 2_500 <= (reply.lag_ms or 0) <= 3_500
    refused = world.call(follower, "get", {"ttl_ms": 500}, key=b"k")
    assert (refused.code, refused.applied) == ("no_leader", "no")


@pytest.mark.parametrize("seed", seeds(3))
def test_an_uncommitted_write_is_invisible_and_may_still_be_committed(seed: int) -> None:
    """The followers answer heartbeats, so the leader can read. Only their disks are slow."""
    world = World(seed)
    leader = world.serve()
    at = world.put(leader, b"k", b"1").result
    followers = [world.nodes[name] for name in world.names if name != leader]
    usual = followers[0].sync_us
    for node in followers:
        node.sync_us = (6 * SECOND, 6 * SECOND)
    late = world.call(leader, "put", key=b"k", value=b"late", expected=at)
    assert late.applied == "unknown"
    assert world.get(leader, b"k").item.value == b"1"
    for node in followers:
        node.sync_us = usual
    again = world.call(leader, "put", key=b"k", value=b"again", expected=at)
    assert again.code == "condition_failed"
    found = world.get(leader, b"k").item
    assert (found.value, found.version) == (b"late", 2)


@pytest.mark.parametrize("at_leader", [True, False])
def test_a_read_waits_one_round_trip_however_many_are_under_way(at_leader: bool) -> None:
    world = World(1)
    leader = world.serve()
    node = leader if at_leader else next(name for name in world.nodes if name != leader)
    world.delay_us = (30 * MS, 30 * MS)
    world.run(SECOND)
    asked: list[int] = []
    for _ in range(200):
        asked.append(world.submit(node, "get", key=b"k"))
        world.run(MS)
        if len(asked) >= 66:
            assert world.wait_for_outcome(asked[-66], 0).ok
