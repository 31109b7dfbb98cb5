"""A leader that exits is replaced at once, and one that only loses its connections stays.

`world.kill` closes a node's connections, as a process exit does. `world.crash` closes nothing.
"""

from itertools import permutations

import pytest

from dkv._limits import MS, SECOND
from dkv_actors.core.messages.address import Local
from dkv_actors.core.messages.codec import encode_frame
from dkv_actors.core.messages.messages import (
    AppendEntries,
    Commit,
    FromPeer,
    PeerDisconnected,
    PeerDown,
    PreVote,
    RequestVote,
)
from tests.support.seeds import seeds
from tests.support.simulator.world import World, accept_all

FAILOVER_US = 60 * MS  # Far below the election timeout, but enough for one retry.


def start_cluster(seed: int, size: int = 3) -> tuple[World, str, list[str]]:
    """Return a serving cluster, its leader and its followers."""
    world = World(seed, [f"n{number + 1}" for number in range(size)])
    leader = world.serve()
    world.run(200 * MS)
    return world, leader, [name for name in world.names if name != leader]


def withhold_entry(world: World, leader: str, follower: str) -> None:
    """Commit an entry that `follower` does not receive."""
    world.peer_filter = lambda _sender, to, msg: to != follower or type(msg) is not AppendEntries
    assert world.put(leader, b"k", b"v").ok
    world.peer_filter = accept_all


def election_log(world: World) -> str:
    lines = [line for node in world.nodes.values() for line in node.log_lines]
    return "\n".join(line.message for line in lines if line.reason == "election")


@pytest.mark.parametrize("seed", seeds(5))
def test_killed_leader_is_replaced_in_one_term(seed: int) -> None:
    world, leader, followers = start_cluster(seed)
    term = world.nodes[leader].raft.term
    world.notice_delay_us = (0, 0)
    world.kill(leader)
    world.run_until(world.is_serving, FAILOVER_US)
    assert {world.nodes[name].raft.term for name in followers} == {term + 1}
    assert f"starting an election, because leader {leader} disconnected" in election_log(world)


@pytest.mark.parametrize("seed", seeds(5))
@pytest.mark.parametrize("lagging", [0, -1])
@pytest.mark.parametrize(("size", "voters_down"), [(3, 0), (5, 0), (5, 1)])
def test_followers_differ_in_log_and_in_when_they_notice(
    seed: int, lagging: int, size: int, voters_down: int
) -> None:
    world, leader, followers = start_cluster(seed, size)
    for _ in range(voters_down):
        world.crash(followers.pop())
    withhold_entry(world, leader, followers[lagging])
    world.notice_delay_us = (0, 20 * MS)
    world.kill(leader)
    world.run_until(world.is_serving, FAILOVER_US)
    assert world.get(followers[lagging], b"k").item.value == b"v"


def test_learner_does_not_delay_failover() -> None:
    world, leader, followers = start_cluster(seed=1)
    world.join("n4", leader, learner=True)
    world.run(SECOND)
    world.kill(leader)
    world.run_until(world.is_serving, FAILOVER_US)
    assert world.leader() in followers


def test_forwarded_and_held_requests_continue_with_new_leader() -> None:
    world, leader, followers = start_cluster(seed=1)
    session = world.open_session(leader)
    world.kill(leader)
    header = {"session": session, "first_sequence": 1, "lowest_sequence": 1}
    requests = [world.submit(followers[0], "put", header, key=b"forwarded", value=b"")]
    requests += [world.submit(name, "list") for name in followers]
    world.run_until(lambda: all(world.nodes[name].raft.failover for name in followers))
    world.run(MS // 2)
    requests += [world.submit(name, "put", key=b"held", value=b"") for name in followers]
    requests += [world.submit(name, "list") for name in followers]
    world.run_until(lambda: all(map(world.get_outcome, requests)), FAILOVER_US)
    assert all(world.wait_for_outcome(request).ok for request in requests)


@pytest.mark.parametrize("seed", seeds(3))
def test_last_frames_of_killed_leader_do_not_stop_failover(seed: int) -> None:
    world, leader, _followers = start_cluster(seed)
    world.delay_us = (10 * MS, 10 * MS)
    # Run until the next heartbeat is in flight.
    world.run(world.nodes[leader].raft.role.deadline - world.now_us + MS)
    world.delay_us = (30, 300)
    world.peer_filter = lambda _sender, _to, msg: type(msg) is not PreVote
    world.kill(leader)
    world.run(15 * MS)
    world.peer_filter = accept_all
    world.run_until(world.is_serving, FAILOVER_US)


@pytest.mark.parametrize("seed", seeds(3))
def test_split_vote_is_repeated_without_election_timeout(seed: int) -> None:
    world, leader, (voter_a, voter_b, second, best) = start_cluster(seed, size=5)
    # The two best nodes do not hear each other, and each gets one of the other two votes.
    world.blocked = {(best, second), (second, best), (best, voter_a), (best, voter_b)}
    world.blocked |= {(voter_a, best), (voter_b, best)}
    world.peer_filter = lambda _sender, _to, msg: type(msg) is not RequestVote
    world.kill(leader)
    world.run_until(lambda: bool(world.held_frames), FAILOVER_US)
    world.blocked = {(best, second), (second, best)}
    world.run_until(lambda: any(held.sender == best for held in world.held_frames), FAILOVER_US)
    first_links = {(second, voter_a), (best, voter_b)}
    world.held_frames.sort(key=lambda held: (held.sender, held.receiver) not in first_links)
    term = world.nodes[best].raft.term
    world.heal()
    world.release_held_frames()
    world.run_until(world.is_serving, FAILOVER_US)
    assert world.nodes[best].raft.term == term + 1


@pytest.mark.parametrize("seed", seeds(3))
def test_best_candidate_that_cannot_win_does_not_block_election(seed: int) -> None:
    world, leader, (*others, best) = start_cluster(seed, size=5)
    world.blocked = {(name, best) for name in others}
    # Hold the other campaigns back until every node supports the best candidate.
    world.peer_filter = lambda sender, _to, _msg: sender == best
    world.kill(leader)
    world.run(FAILOVER_US)
    world.peer_filter = accept_all
    world.run_until(lambda: world.is_serving(*others), 3 * SECOND)


@pytest.mark.parametrize("unaware", [0, 1])
def test_follower_that_misses_the_disconnect_costs_one_election_timeout(unaware: int) -> None:
    world, leader, followers = start_cluster(seed=1)
    world.blocked = {(leader, followers[unaware])}
    world.kill(leader)
    world.run_until(world.is_serving, world.timing.election_us_min + FAILOVER_US)


@pytest.mark.parametrize("seed", seeds(3))
def test_first_timeout_replaces_frozen_leader_after_follower_restart(seed: int) -> None:
    world, leader, (first, restarted) = start_cluster(seed)
    # A node's first Hello is usually lost, because its links are still connecting.
    world.blocked = {(restarted, first)}
    world.restart(restarted)
    world.run(3 * SECOND)
    world.heal()
    world.pause(leader)
    world.run(10 * MS)
    world.nodes[restarted].raft.role.reschedule_election(world.now_us + 10 * SECOND)
    world.run_until(lambda: bool(election_log(world)) and not world.nodes[first].raft.role.leader)
    world.run_until(lambda: world.leader() == first, FAILOVER_US)
    assert f"leader {leader} has been silent" in election_log(world)


@pytest.mark.parametrize("seed", seeds(5))
@pytest.mark.parametrize("size", [3, 5])
def test_flapping_connections_do_not_depose_leader(seed: int, size: int) -> None:
    world, leader, followers = start_cluster(seed, size)
    term = world.nodes[leader].raft.term
    links = list(permutations(world.names, 2))
    outgoing = [(leader, name) for name in followers]
    incoming = [(name, leader) for name in followers]
    # Some notifications arrive only after the next connection is in use.
    world.notice_delay_us = (0, 400 * MS)
    for reset_links in (links, links, outgoing, incoming, outgoing[:1], outgoing + incoming) * 2:
        world.submit(world.rng.choice(world.names), "put", key=b"k", value=b"v")
        world.run(world.random_int(0, MS))
        world.reset_connections(reset_links)
        # This is just enough to reconnect and exchange one heartbeat.
        world.run(world.random_int(305 * MS, 400 * MS))
    assert world.put(leader, b"k", b"v").ok
    assert {node.raft.term for node in world.nodes.values()} == {term}
    assert not election_log(world)


def test_only_latest_authenticated_connection_of_leader_counts() -> None:
    world, leader, (follower, other) = start_cluster(seed=1)
    raft = world.nodes[follower].raft

    def send(connection: bytes, sender: str, key_owner: str) -> None:
        actors = world.nodes[sender].actors
        assert actors is not None
        envelope = actors.consensus._peer_filter.make_envelope(raft.me)
        frame = encode_frame(envelope, [Commit(term=0, commit_index=0)])
        msg = FromPeer(world.nodes[key_owner].key, frame, connection)
        world.deliver(follower, Local.CONSENSUS, msg)

    send(b"old", sender=leader, key_owner=leader)
    world.run(200 * MS)
    send(b"follower", sender=other, key_owner=other)
    send(b"forged", sender=leader, key_owner=other)
    for connection in (b"old", b"follower", b"forged", b"unknown"):
        world.deliver(follower, Local.CONSENSUS, PeerDisconnected(connection))
        world.deliver(follower, Local.CONSENSUS, PeerDown(connection))
    world.run(MS)
    assert not election_log(world)
