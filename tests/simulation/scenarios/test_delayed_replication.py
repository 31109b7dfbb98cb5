"""The leader sends its news at once only to the members that a majority or a client needs.

These tests check that the others have less to do, and that nobody waits longer for it.
"""

from itertools import pairwise
from typing import Any

import pytest

from dkv.limits import MS, SECOND
from dkv.messages.address import Local
from dkv.messages.messages import AppendEntries, Commit, Heartbeat, LeaderAlive
from tests.support.seeds import seeds
from tests.support.simulator.world import World

# A turn takes at most 80 us, a frame 300 us, and an actor wakes within 60 us. So less than a
# millisecond passes from the commit at the leader to the reply at a follower.
SOON_US = 1 * MS


def quick_disks(world: World) -> None:
    """Let every log be synced before the commit."""
    for node in world.nodes.values():
        node.sync_us = (400, 500)


def put_and_measure(world: World, asked_node: str, leader: str) -> int:
    """Return the virtual microseconds from the commit at the leader to the reply."""
    raft = world.nodes[leader].raft
    before = raft.commit_index
    request = world.submit(asked_node, "put", key=b"k", value=b"v")
    world.run_until(lambda: raft.commit_index > before)
    committed_us = world.now_us
    assert world.wait_for_outcome(request).ok
    return world.now_us - committed_us


@pytest.mark.parametrize("seed", seeds(4))
def test_a_put_at_a_follower_is_answered_as_soon_as_it_is_committed(seed: int) -> None:
    world = World(seed)
    leader = world.serve()
    quick_disks(world)
    world.run(SECOND)
    for name in [n for n in world.names if n != leader] * 10:
        took_us = put_and_measure(world, name, leader)
        assert took_us <= SOON_US, (name, took_us)
        world.run(30 * MS + world.random_int(0, 100 * MS))


def timed(world: World, name: str, op: str) -> int:
    """Return the virtual microseconds that a put or a get takes at this node."""
    began_us = world.now_us
    assert (world.put(name, b"k", b"v") if op == "put" else world.get(name, b"k")).ok
    return world.now_us - began_us


def quiet_world(seed: int) -> tuple[World, str, str, str]:
    """Return a cluster without clients, its leader and its followers."""
    world = World(seed, traced=False)
    leader = world.serve()
    quick_disks(world)
    world.run(2 * SECOND)
    one, other = (name for name in world.names if name != leader)
    return world, leader, one, other


@pytest.mark.parametrize("op", ["put", "get"])
def test_a_request_at_the_leader_costs_one_follower_and_not_two(op: str) -> None:
    world, leader, _one, _other = quiet_world(11)
    sent: list[Any] = []
    world.peer_filter = lambda sender, _to, msg: sender != leader or not sent.append(msg)
    for _ in range(300):
        timed(world, leader, op)
    assert 300 < len([x for x in sent if isinstance(x, AppendEntries | Heartbeat | Commit)]) < 400


@pytest.mark.parametrize("seed", seeds(3))
def test_every_member_applies_a_write_soon_after_its_answer(seed: int) -> None:
    """This is how late a watch or a serializable read can be."""
    world, leader, one, other = quiet_world(seed)
    for _ in range(30):
        timed(world, leader, "put")
        world.run(world.timing.append_delay_us + 2 * MS)
        index = world.nodes[leader].raft.commit_index
        assert (
            world.nodes[one].state.applied_index == world.nodes[other].state.applied_index == index
        )


@pytest.mark.parametrize("op", ["put", "get"])
def test_a_follower_with_clients_waits_for_no_tick(op: str) -> None:
    world, leader, one, _other = quiet_world(12)
    world.nodes[one].sync_us = (900, 1_000)  # so the majority does not need it
    for _ in range(20):
        timed(world, leader, "put")
        assert timed(world, one, op) < 4 * MS


@pytest.mark.parametrize("op", ["put", "get"])
@pytest.mark.parametrize("lost", [0, 1])
def test_the_loss_of_a_follower_costs_one_tick(op: str, lost: int) -> None:
    world, leader, *followers = quiet_world(13)
    for _ in range(5):
        timed(world, leader, op)
    world.crash(followers[lost])
    waits = sorted(timed(world, leader, op) for _ in range(200))
    assert waits[-1] < world.timing.append_delay_us + 3 * MS
    assert waits[-2] < 3 * MS


@pytest.mark.parametrize("op", ["put", "get"])
def test_the_faster_follower_takes_the_place_of_the_slower_within_a_heartbeat(op: str) -> None:
    """The slower one still answers before the next tick."""
    world, leader, one, other = quiet_world(14)
    for slow, fast in ((one, other), (other, one)):
        world.nodes[slow].runners[Local.CONSENSUS].slow_us = 4 * MS
        world.nodes[fast].runners[Local.CONSENSUS].slow_us = 0
        began_us = world.now_us
        while world.now_us < began_us + world.timing.heartbeat_us + 20 * MS:
            timed(world, leader, op)
        assert max(timed(world, leader, op) for _ in range(100)) < 3 * MS


def test_a_follower_that_lacks_the_last_entry_does_not_delay_an_election() -> None:
    world, leader, one, other = quiet_world(15)
    world.peer_filter = lambda _from, to, msg: to != one or not isinstance(msg, AppendEntries)
    timed(world, leader, "put")
    world.crash(leader)
    for name, timeout_us in ((one, 610 * MS), (other, 1_000 * MS)):
        raft = world.nodes[name].raft
        raft.role.deadline = raft.now.us + timeout_us
        world.resume(name)  # so that it sees its deadline
    world.run_until(lambda: world.leader() == other, 700 * MS)


def slowest_put(world: World, leader: str) -> int:
    """Return the longest of twenty puts, which begin at random moments between two heartbeats."""
    waits = []
    for _ in range(20):
        world.run(world.random_int(0, 150 * MS))
        waits.append(timed(world, leader, "put"))
    return max(waits)


def test_a_leader_commits_as_soon_as_its_own_disk_completes_a_majority() -> None:
    world = World(seed=8)
    leader = world.serve()
    quick_disks(world)
    world.crash(next(n for n in world.names if n != leader))
    world.run(SECOND)
    world.nodes[leader].sync_us = (20 * MS, 20 * MS)
    assert slowest_put(world, leader) <= 2 * 20 * MS + 3 * MS  # one put may find the log busy


def test_a_lone_node_handles_its_own_acknowledgement_at_once() -> None:
    world = World(seed=9, names=("n1",))
    world.serve()
    quick_disks(world)
    assert slowest_put(world, "n1") <= 2 * MS


def test_rounds_for_reads_do_not_wake_a_followers_gateway() -> None:
    """It learns that there is a leader at most twice per heartbeat interval, and often enough."""
    world = World(seed=7)
    leader = world.serve()
    follower, other = (n for n in world.names if n != leader)
    world.crash(other)
    world.run(SECOND)
    rounds: list[int] = []
    heard: list[int] = []
    written: list[int] = []

    def within(name: str, actor: Local, msg: Any) -> bool:
        if name == follower and actor is Local.GATEWAY and isinstance(msg, LeaderAlive):
            heard.append(world.now_us)
        if name == follower and actor is Local.LOG:
            written.append(world.now_us)
        return True

    def between(_sender: str, receiver: str, msg: Any) -> bool:
        if receiver == follower and isinstance(msg, Heartbeat):
            rounds.append(world.now_us)
        return True

    world.message_filter = within
    world.peer_filter = between
    began_us = world.now_us
    while world.now_us < began_us + SECOND:
        assert world.get(leader, b"k").ok
    assert len(rounds) > 500
    half_us = world.timing.heartbeat_us // 2
    gaps = [b - a for a, b in pairwise(heard)]
    assert min(gaps) >= half_us - 1 * MS  # turns and deliveries vary in length
    assert max(gaps) <= 2 * world.timing.heartbeat_us
    assert len(written) <= 3  # an empty Append goes to the log every half second
