"""Tests that linearizable reads are never stale (ReadIndex, Raft thesis §6.4).

CheckQuorum would hide most bugs here, so isolated leaders do not step down for a minute.

A read is relayed if a follower or learner receives it, and asks the leader for the read index.
"""

from collections.abc import Callable
from typing import Any

import pytest

from dkv._limits import MS, SECOND
from dkv_actors.core.messages.address import Peer
from dkv_actors.core.messages.codec import decode_frame, encode_frame
from dkv_actors.core.messages.messages import (
    AppendEntries,
    Commit,
    Heartbeat,
    HeartbeatResponse,
    ReadIndex,
)
from tests.simulation.scenarios.deposed_leader import (
    SLOW_STEP_DOWN,
    assert_not_stale,
    depose_leader,
)
from tests.simulation.scenarios.helpers import held_frames_to
from tests.support.protocol.requests import pick_follower
from tests.support.seeds import seeds
from tests.support.simulator.world import World


@pytest.mark.parametrize("seed", seeds(4))
def test_deposed_leader_does_not_serve_reads(seed: int) -> None:
    world = World(seed, timing=SLOW_STEP_DOWN)
    # `serve` starts the nodes, and returns the name of the leader.
    old_leader = world.serve()
    assert world.put(old_leader, b"k", b"old").ok
    depose_leader(world, old_leader)
    # "ttl_ms" is the timeout of the request.
    request_id = world.submit(old_leader, "get", {"ttl_ms": 60_000}, key=b"k")
    world.run(5 * SECOND)
    assert world.get_outcome(request_id) is None
    world.heal()
    assert_not_stale(world, request_id)
    assert world.wait_for_outcome(request_id, 0).ok


@pytest.mark.parametrize("copies", [1, 3])
@pytest.mark.parametrize("seed", seeds(4))
def test_late_heartbeat_responses_do_not_confirm_read(seed: int, copies: int) -> None:
    """Responses to earlier heartbeats arrive after a new leader's write and the start of a read."""
    world = World(seed, timing=SLOW_STEP_DOWN)
    old_leader = world.serve()
    assert world.put(old_leader, b"k", b"old").ok
    world.peer_filter = lambda _sender, receiver, msg: (
        not (receiver == old_leader and isinstance(msg, HeartbeatResponse))
    )
    world.run(350 * MS)
    depose_leader(world, old_leader)
    request_id = world.submit(old_leader, "get", {"ttl_ms": 60_000}, key=b"k")
    world.run(20 * MS)
    assert len(world.held_frames) >= 4
    world.held_frames[:] = held_frames_to(world, old_leader) * copies
    world.rng.shuffle(world.held_frames)
    world.release_held_frames()
    world.run(50 * MS)
    assert world.get_outcome(request_id) is None
    world.heal()
    assert_not_stale(world, request_id)


def test_read_does_not_reuse_in_flight_heartbeat_round() -> None:
    """Only heartbeats that were sent after a read arrived can confirm it.

    1. The leader pauses while the responses to its heartbeats are in flight.
    2. It is partitioned together with n2, whose clock is slow. The others elect a leader and write.
    3. n2 forwards a read. The old leader resumes and receives the read, then the responses.
    """
    world = World(seed=5, names=("n1", "n2", "n3", "n4", "n5"), timing=SLOW_STEP_DOWN)
    slow = "n2"
    world.nodes[slow].clock_rate = 0.4
    old_leader = world.serve()
    others = [name for name in world.names if name not in (old_leader, slow)]
    assert len(others) == 3
    assert world.put(old_leader, b"k", b"old").ok
    world.run(SECOND)
    world.peer_filter = lambda sender, _receiver, msg: (
        not (isinstance(msg, HeartbeatResponse) and sender in others)
    )
    world.run_until(lambda: len(world.held_frames) == len(others))
    world.pause(old_leader)
    world.partition(old_leader, slow)
    world.run_until(lambda: world.leader() in others)
    assert world.put(world.leader() or "", b"k", b"new").ok
    assert world.nodes[slow].raft.role.leader.name == old_leader
    request_id = world.submit(slow, "get", {"ttl_ms": 60_000}, key=b"k")
    world.run(5 * MS)
    world.held_frames[:] = held_frames_to(world, old_leader)
    world.release_held_frames()
    world.resume(old_leader)
    world.run(50 * MS)
    assert world.get_outcome(request_id) is None
    world.heal()
    assert_not_stale(world, request_id)


@pytest.mark.parametrize("leader_state", ["paused", "awake"])
@pytest.mark.parametrize("seed", seeds(6))
def test_leader_paused_during_election_returns_no_stale_value(seed: int, leader_state: str) -> None:
    world = World(seed, timing=SLOW_STEP_DOWN if seed % 2 else None)
    old_leader = world.serve()
    assert world.put(old_leader, b"k", b"old").ok
    world.pause(old_leader)
    world.run_until(
        lambda: world.leader() != old_leader or not world.nodes[old_leader].paused, 5 * SECOND
    )
    new_leader = world.leader() or ""
    assert world.put(new_leader, b"k", b"new").ok
    request_ids: list[int] = []
    if leader_state == "paused":
        request_ids.append(world.submit(old_leader, "get", key=b"k"))
    world.resume(old_leader)
    for _ in range(20):
        request_ids.append(world.submit(old_leader, "get", key=b"k"))
        world.run(world.rng.randint(50, 400))
    for request in request_ids:
        assert_not_stale(world, request)
    assert any(world.wait_for_outcome(request_id, 0).ok for request_id in request_ids)


def read_under_a_new_leader(seed: int, *, is_relayed: bool) -> None:
    """Read while the new leader has an acknowledged write but does not know it is committed."""
    world = World(seed)
    old_leader = world.serve()
    assert world.put(old_leader, b"k", b"old").ok
    world.run(SECOND)
    old_commit_index = world.nodes[old_leader].raft.commit_index
    # Hold back the two messages that would tell the followers the new commit index.
    world.peer_filter = lambda _sender, _receiver, msg: not isinstance(msg, Commit | Heartbeat)
    assert world.put(old_leader, b"k", b"new").ok
    world.crash(old_leader)
    followers = world.running()
    assert all(world.nodes[name].raft.commit_index == old_commit_index for name in followers)

    def only_heartbeats(_sender: str, _receiver: str, msg: Any) -> bool:
        return not isinstance(msg, AppendEntries | Commit)

    world.peer_filter = only_heartbeats
    world.run_until(lambda: world.leader() in followers)
    new_leader = world.leader() or ""
    reader = next(name for name in followers if (name != new_leader) == is_relayed)
    request_id = world.submit(reader, "get", {"ttl_ms": 60_000}, key=b"k")
    world.run(SECOND)
    assert world.nodes[new_leader].raft.commit_index == old_commit_index
    assert world.get_outcome(request_id) is None
    world.release_held_frames()
    assert world.wait_for_outcome(request_id).item.value == b"new"


def read_at_a_new_leader(seed: int) -> None:
    read_under_a_new_leader(seed, is_relayed=False)


def read_relayed_to_a_new_leader(seed: int) -> None:
    read_under_a_new_leader(seed, is_relayed=True)


def read_beside_a_deposed_leader(world: World, old_leader: str, reader: str) -> None:
    """Partition the leader and the reader together, write to the majority, and then read."""
    assert world.put(old_leader, b"k", b"old").ok
    world.partition(old_leader, reader)
    world.run_until(lambda: world.leader() != old_leader)
    assert world.put(world.leader() or "", b"k", b"new").ok
    request_id = world.submit(reader, "get", {"ttl_ms": 60_000}, key=b"k")
    world.run(SECOND)
    world.heal()
    assert_not_stale(world, request_id)


def read_relayed_by_one_of_five(seed: int) -> None:
    world = World(seed, names=("n1", "n2", "n3", "n4", "n5"), timing=SLOW_STEP_DOWN)
    old_leader = world.serve()
    read_beside_a_deposed_leader(world, old_leader, pick_follower(world))


def read_relayed_by_a_learner(seed: int) -> None:
    world = World(seed, timing=SLOW_STEP_DOWN)
    old_leader = world.serve()
    world.join("n4", old_leader, learner=True)
    world.run_until(world.is_serving)
    read_beside_a_deposed_leader(world, old_leader, "n4")


def read_of_a_later_term(seed: int) -> None:
    """Deliver a ReadIndex for the new leader to the deposed leader, as if they shared an address.

    The sender has acknowledged the newest write, but does not yet know that it is committed.
    """
    world = World(seed, timing=SLOW_STEP_DOWN)
    old_leader = world.serve()
    assert world.put(old_leader, b"k", b"old").ok
    new_leader = depose_leader(world, old_leader)
    reader = next(name for name in world.names if name not in (old_leader, new_leader))
    # The reader must have applied the old leader's commit index, or it would wait in any case.
    world.run(world.timing.heartbeat_us)
    world.peer_filter = lambda _sender, _receiver, msg: (
        not isinstance(msg, Commit | Heartbeat | ReadIndex)
    )
    assert world.put(new_leader, b"k", b"newest").ok
    request_id = world.submit(reader, "get", {"ttl_ms": 60_000}, key=b"k")
    world.run(5 * MS)
    held_messages = []
    for _sender, _receiver, frame in world.held_frames:
        _envelope, messages = decode_frame(frame)
        held_messages.extend(messages)
    (read_index,) = [msg for msg in held_messages if type(msg) is ReadIndex]
    # Build the header of a frame from the reader to the old leader.
    envelope = world.nodes[reader].actors.consensus._peer_filter.make_envelope(
        Peer(old_leader, 0, 0)
    )
    world.blocked.discard((old_leader, reader))
    world.receive(reader, old_leader, encode_frame(envelope, [read_index]))
    world.run(5 * MS)
    world.heal()
    world.release_held_frames()
    assert world.wait_for_outcome(request_id).item.value == b"newest"


@pytest.mark.parametrize("seed", seeds(2))
@pytest.mark.parametrize(
    "scenario",
    [
        read_at_a_new_leader,
        read_relayed_to_a_new_leader,
        read_relayed_by_one_of_five,
        read_relayed_by_a_learner,
        read_of_a_later_term,
    ],
)
def test_read_during_leader_change_is_not_stale(scenario: Callable[[int], None], seed: int) -> None:
    scenario(seed)


@pytest.mark.parametrize("seed", seeds(3))
def test_read_through_any_node_sees_every_write_acknowledged_before_it(seed: int) -> None:
    world = World(seed)
    world.serve()
    world.loss = 0.05
    world.duplication = 0.30
    last = 0
    for number in range(60):
        endpoint = world.rng.choice(world.names)
        if world.put(endpoint, b"k", b"%d" % number, ttl_ms=1_000).ok:
            last = number
        reply = world.get(world.rng.choice(world.names), b"k")
        assert not reply.ok or int(reply.item.value if reply.item else 0) >= last
    assert last > 30


def test_serializable_read_reports_time_since_leader_contact() -> None:
    world = World(seed=7)
    leader = world.serve()
    follower = next(name for name in world.names if name != leader)
    assert world.put(follower, b"k", b"v").ok
    # A node always sees the writes that it has acknowledged.
    assert world.get(follower, b"k", serializable=True).item.value == b"v"
    world.partition(follower)
    world.run(3 * SECOND)
    reply = world.get(follower, b"k", serializable=True)
    assert reply.item.value == b"v"
    assert 2_500 <= (reply.lag_ms or 0) <= 3_500
    rejection = world.call(follower, "get", {"ttl_ms": 500}, key=b"k")
    # `applied` states whether the request took effect.
    assert (rejection.code, rejection.applied) == ("no_leader", "no")


@pytest.mark.parametrize("seed", seeds(3))
def test_uncommitted_write_is_invisible_and_may_still_be_committed(seed: int) -> None:
    """The followers have slow disks but respond to heartbeats, so the leader can serve reads."""
    world = World(seed)
    leader = world.serve()
    revision = world.put(leader, b"k", b"1").result
    followers = [world.nodes[name] for name in world.names if name != leader]
    # `sync_us` is the range from which the duration of each fsync is drawn.
    normal_sync_us = followers[0].sync_us
    for node in followers:
        node.sync_us = (6 * SECOND, 6 * SECOND)
    slow_put = world.call(leader, "put", key=b"k", value=b"late", expected=revision)
    assert slow_put.applied == "unknown"
    assert world.get(leader, b"k").item.value == b"1"
    for node in followers:
        node.sync_us = normal_sync_us
    retry = world.call(leader, "put", key=b"k", value=b"again", expected=revision)
    assert retry.code == "condition_failed"
    item = world.get(leader, b"k").item
    assert (item.value, item.version) == (b"late", 2)


@pytest.mark.parametrize("at_leader", [True, False])
def test_concurrent_reads_each_take_one_round_trip(at_leader: bool) -> None:
    world = World(1)
    leader = world.serve()
    node = leader if at_leader else next(name for name in world.nodes if name != leader)
    world.delay_us = (30 * MS, 30 * MS)
    world.run(SECOND)
    request_ids: list[int] = []
    for _ in range(200):
        request_ids.append(world.submit(node, "get", key=b"k"))
        world.run(MS)
        # A read that was sent 66 ms ago has had time for one round trip of 60 ms.
        if len(request_ids) >= 66:
            assert world.wait_for_outcome(request_ids[-66], 0).ok
