"""Tests delayed replication to followers that are not needed for a quorum.

The leader sends immediately only to the fastest majority and to followers with waiting clients. The
other followers get batches after a delay. This must save work without adding latency. All
durations are in simulated time.
"""

from itertools import pairwise
from typing import Any

import pytest

from dkv._limits import MS, SECOND
from dkv_actors.core.messages.address import Local
from dkv_actors.core.messages.messages import AppendEntries, Apply, Commit, Heartbeat, LeaderAlive
from tests.support.seeds import seeds
from tests.support.simulator.world import World

# Handling a message takes at most 80 us, a network hop 300 us, and waking an actor 60 us. A
# follower can therefore reply within a millisecond of the commit at the leader.
MAX_REPLY_DELAY_US = 1 * MS


def use_fast_disks(world: World) -> None:
    """Make fsync so fast that every log is synced before the commit."""
    for node in world.nodes.values():
        node.sync_us = (400, 500)  # The minimum and maximum duration of an fsync.


def put_and_measure(world: World, node: str, leader: str) -> int:
    """Return the virtual microseconds from the commit at the leader to the reply."""
    raft = world.nodes[leader].raft
    before = raft.commit_index
    request = world.submit(node, "put", key=b"k", value=b"v")
    world.run_until(lambda: raft.commit_index > before)
    committed_us = world.now_us
    assert world.wait_for_outcome(request).ok
    return world.now_us - committed_us


@pytest.mark.parametrize("seed", seeds(4))
def test_follower_responds_to_put_as_soon_as_it_commits(seed: int) -> None:
    world = World(seed)
    leader = world.serve()
    use_fast_disks(world)
    world.run(SECOND)
    for name in [name for name in world.names if name != leader] * 10:
        delay_us = put_and_measure(world, name, leader)
        assert delay_us <= MAX_REPLY_DELAY_US, (name, delay_us)
        world.run(30 * MS + world.random_int(0, 100 * MS))


def measure_latency(world: World, name: str, op: str) -> int:
    """Return the virtual microseconds that a put or a get takes at this node."""
    start_us = world.now_us
    assert (world.put(name, b"k", b"v") if op == "put" else world.get(name, b"k")).ok
    return world.now_us - start_us


def start_idle_cluster(seed: int) -> tuple[World, str, str, str]:
    """Return a cluster without clients, its leader and its followers."""
    # Tracing hashes every message to check determinism, which is slow and not needed here.
    world = World(seed, traced=False)
    leader = world.serve()
    use_fast_disks(world)
    world.run(2 * SECOND)
    follower, other = (name for name in world.names if name != leader)
    return world, leader, follower, other


@pytest.mark.ci
@pytest.mark.parametrize("op", ["put", "get"])
def test_request_at_leader_contacts_only_one_follower(op: str) -> None:
    world, leader, *followers = start_idle_cluster(11)
    # Followers whose clients have moved on to the leader are no longer favoured.
    for follower in followers:
        measure_latency(world, follower, op)
    world.run(200 * MS)
    messages: list[Any] = []

    def record(sender: str, _receiver: str, msg: Any) -> bool:
        if sender == leader:
            messages.append(msg)
        return True

    world.peer_filter = record
    for _ in range(300):
        measure_latency(world, leader, op)
    assert (
        300
        < len([msg for msg in messages if isinstance(msg, AppendEntries | Heartbeat | Commit)])
        < 400
    )


@pytest.mark.parametrize("seed", seeds(3))
def test_every_member_applies_write_within_append_delay(seed: int) -> None:
    """This bounds the staleness of watches and serializable reads."""
    world, leader, follower, other = start_idle_cluster(seed)
    for _ in range(30):
        measure_latency(world, leader, "put")
        world.run(world.timing.append_delay_us + 2 * MS)
        index = world.nodes[leader].raft.commit_index
        assert (
            world.nodes[follower].state.applied_index
            == world.nodes[other].state.applied_index
            == index
        )


def measure_apply_intervals(world: World, leader: str) -> list[int]:
    """Write without a pause, and return the microseconds between each follower's applies."""
    times_us = {name: [world.now_us] for name in world.names if name != leader}

    def record(name: str, _actor: Local, msg: Any) -> bool:
        if name != leader and isinstance(msg, Apply):
            times_us[name].append(world.now_us)
        return True

    world.message_filter = record
    end_us = world.now_us + 200 * MS
    while world.now_us < end_us:
        measure_latency(world, leader, "put")
    return [later - earlier for times in times_us.values() for earlier, later in pairwise(times)]


def followers_apply_steady_writes_in_batches(seed: int) -> None:
    world, leader, _follower, _other = start_idle_cluster(seed)
    intervals_us = measure_apply_intervals(world, leader)
    assert len(intervals_us) < 25
    assert max(intervals_us) < world.timing.append_delay_us_max + 4 * MS


@pytest.mark.ci
def test_batch_duration() -> None:
    followers_apply_steady_writes_in_batches(1)


@pytest.mark.ci
@pytest.mark.parametrize("op", ["put", "get"])
def test_follower_with_clients_is_not_delayed(op: str) -> None:
    world, leader, follower, _other = start_idle_cluster(12)
    # The slower follower is not needed for the quorum.
    world.nodes[follower].sync_us = (900, 1_000)
    for _ in range(20):
        measure_latency(world, leader, "put")
        assert measure_latency(world, follower, op) < 4 * MS


@pytest.mark.ci
@pytest.mark.parametrize("op", ["put", "get"])
@pytest.mark.parametrize("crash_index", [0, 1])
def test_follower_crash_delays_only_one_request(op: str, crash_index: int) -> None:
    world, leader, *followers = start_idle_cluster(13)
    for _ in range(5):
        measure_latency(world, leader, op)
    world.crash(followers[crash_index])
    latencies_us = sorted(measure_latency(world, leader, op) for _ in range(200))
    assert latencies_us[-1] < world.timing.append_delay_us + 3 * MS
    assert latencies_us[-2] < 3 * MS


@pytest.mark.ci
@pytest.mark.parametrize("op", ["put", "get"])
def test_leader_switches_to_faster_follower_within_a_heartbeat(op: str) -> None:
    """The slower follower still responds within the append delay, so it never times out."""
    world, leader, follower, other = start_idle_cluster(14)
    for slow, fast in ((follower, other), (other, follower)):
        # `slow_us` is extra time that the node's Raft actor takes for each batch of messages.
        world.nodes[slow].runners[Local.CONSENSUS].slow_us = 4 * MS
        world.nodes[fast].runners[Local.CONSENSUS].slow_us = 0
        start_us = world.now_us
        while world.now_us < start_us + world.timing.heartbeat_us + 20 * MS:
            measure_latency(world, leader, op)
        assert max(measure_latency(world, leader, op) for _ in range(100)) < 3 * MS


def test_follower_that_lacks_last_entry_does_not_delay_election() -> None:
    world, leader, follower, other = start_idle_cluster(15)
    world.peer_filter = lambda _sender, receiver, msg: (
        receiver != follower or not isinstance(msg, AppendEntries)
    )
    measure_latency(world, leader, "put")
    world.crash(leader)
    for name, timeout_us in ((follower, 610 * MS), (other, 1_000 * MS)):
        raft = world.nodes[name].raft
        # Set the election timeouts so that the lagging follower's expires first.
        raft.role.deadline = raft.now.us + timeout_us
        world.resume(name)  # Wake the node so that it notices the new deadline.
    world.run_until(lambda: world.leader() == other, 700 * MS)


def measure_max_put_latency(world: World, leader: str) -> int:
    """Return the longest of twenty puts, which begin at random moments between two heartbeats."""
    latencies_us = []
    for _ in range(20):
        world.run(world.random_int(0, 150 * MS))
        latencies_us.append(measure_latency(world, leader, "put"))
    return max(latencies_us)


def test_leader_commits_as_soon_as_its_own_disk_completes_majority() -> None:
    world = World(seed=8)
    leader = world.serve()
    use_fast_disks(world)
    world.crash(next(name for name in world.names if name != leader))
    world.run(SECOND)
    world.nodes[leader].sync_us = (20 * MS, 20 * MS)
    # A put may have to wait for an fsync in progress before its own fsync starts.
    assert measure_max_put_latency(world, leader) <= 2 * 20 * MS + 3 * MS


def test_single_node_commits_without_delay() -> None:
    world = World(seed=9, names=("n1",))
    world.serve()
    use_fast_disks(world)
    assert measure_max_put_latency(world, "n1") <= 2 * MS


@pytest.mark.ci
def test_read_index_heartbeats_do_not_wake_follower_gateway() -> None:
    """The gateway gets `LeaderAlive` regularly, but at most twice per heartbeat."""
    world = World(seed=7)
    leader = world.serve()
    follower, other = (name for name in world.names if name != leader)
    world.crash(other)
    world.run(SECOND)
    heartbeat_times: list[int] = []
    leader_alive_times: list[int] = []
    log_write_times: list[int] = []

    def record_actor_message(name: str, actor: Local, msg: Any) -> bool:
        if name == follower and actor is Local.GATEWAY and isinstance(msg, LeaderAlive):
            leader_alive_times.append(world.now_us)
        if name == follower and actor is Local.LOG:
            log_write_times.append(world.now_us)
        return True

    def record_peer_message(_sender: str, receiver: str, msg: Any) -> bool:
        if receiver == follower and isinstance(msg, Heartbeat):
            heartbeat_times.append(world.now_us)
        return True

    world.message_filter = record_actor_message
    world.peer_filter = record_peer_message
    start_us = world.now_us
    while world.now_us < start_us + SECOND:
        assert world.get(leader, b"k").ok
    assert len(heartbeat_times) > 500
    half_us = world.timing.heartbeat_us // 2
    gaps = [later - earlier for earlier, later in pairwise(leader_alive_times)]
    assert min(gaps) >= half_us - 1 * MS  # Processing and delivery times vary.
    assert max(gaps) <= 2 * world.timing.heartbeat_us
    # An empty AppendEntries reaches the log actor every half second.
    assert len(log_write_times) <= 3
