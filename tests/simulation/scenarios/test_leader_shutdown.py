"""Tests that a leader transfers leadership when it shuts down, so writes pause only briefly."""

import pytest

from dkv._limits import MS, SECOND
from dkv_actors.core.messages.messages import Hello, PreVote, RequestVote, VoteResponse
from dkv_actors.core.timing import Timing
from tests.support.protocol.requests import session_header
from tests.support.seeds import seeds
from tests.support.simulator.world import World, accept_all

THREE_NODES = ("n1", "n2", "n3")
FIVE_NODES = ("n1", "n2", "n3", "n4", "n5")


def start_cluster(seed: int, names: tuple[str, ...]) -> tuple[World, str, list[str]]:
    """Return an idle cluster, its leader, and the followers in order of preference as successor."""
    world = World(seed, names)
    leader = world.serve()
    world.run(SECOND)
    return world, leader, [name for name in names if name != leader]


def stop_and_write(world: World, leader: str, endpoint: str, crashing_node: str = "") -> None:
    """Stop the leader, and check that a write succeeds in the next term within 500 simulated ms.

    If `crashing_node` is given, that node crashes just before the leader stops.
    """
    session = world.open_session(endpoint)
    world.run(20 * MS)
    term = world.nodes[leader].raft.term
    start_us = world.now_us
    if crashing_node:
        world.crash(crashing_node)
    world.stop(leader)
    assert world.put(endpoint, b"k", b"v", **session_header(session)).ok
    assert world.nodes[endpoint].raft.term == term + 1
    assert world.now_us - start_us < 500 * MS


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(3))
def test_followers_that_missed_each_others_restart_elect_successor(seed: int) -> None:
    """The successor addresses its vote requests to outdated boot ids.

    A node gets a new boot id at each start and announces it in a Hello, which is lost here. The
    restarted followers therefore respond with another Hello instead of a vote.
    """
    world, leader, followers = start_cluster(seed, FIVE_NODES)
    # As leader, the future successor learns every node's current boot id.
    world.call_admin(leader, "leader_transfer", name=followers[0])
    world.run(SECOND)
    world.call_admin(followers[0], "leader_transfer", name=leader)
    world.run(SECOND)
    for name in followers[1:]:
        world.crash(name)
        world.run(SECOND)
        world.peer_filter = lambda _sender, receiver, msg: (
            receiver == leader or not isinstance(msg, Hello)
        )
        world.start(name)
        world.run(2 * SECOND)
    world.peer_filter = accept_all
    stop_and_write(world, leader, followers[0])


@pytest.mark.parametrize("kind", [RequestVote, VoteResponse])
@pytest.mark.parametrize("seed", seeds(2))
def test_transfer_survives_loss_of_first_vote_messages(seed: int, kind: type) -> None:
    world, leader, followers = start_cluster(seed, THREE_NODES)
    dropped_links: set[tuple[str, str]] = set()

    def should_deliver(sender: str, receiver: str, msg: object) -> bool:
        if not isinstance(msg, kind) or (sender, receiver) in dropped_links:
            return True
        dropped_links.add((sender, receiver))
        return False

    world.peer_filter = should_deliver
    stop_and_write(world, leader, followers[0])
    assert dropped_links


@pytest.mark.parametrize("seed", seeds(3))
def test_old_leader_stays_until_its_vote_has_arrived(seed: int) -> None:
    """The followers cannot reach each other, so the successor needs the old leader's vote."""
    world, leader, (first, second) = start_cluster(seed, THREE_NODES)
    world.blocked = {(first, second), (second, first)}
    term = world.nodes[leader].raft.term
    votes = list[object]()

    def should_deliver(_sender: str, _receiver: str, msg: object) -> bool:
        if not isinstance(msg, VoteResponse):
            return True
        votes.append(msg)
        return len(votes) > 1

    world.peer_filter = should_deliver
    world.stop(leader)
    assert world.leader() == first
    assert world.nodes[first].raft.term == term + 1


@pytest.mark.parametrize("seed", seeds(3))
def test_crashed_successor_is_skipped(seed: int) -> None:
    world, leader, followers = start_cluster(seed, FIVE_NODES)
    stop_and_write(world, leader, followers[1], crashing_node=followers[0])


@pytest.mark.parametrize("seed", seeds(3))
def test_in_flight_writes_complete_during_shutdown(seed: int) -> None:
    world, leader, _followers = start_cluster(seed, THREE_NODES)
    request_ids = [
        world.submit(leader, "put", key=b"%d" % number, value=b"v") for number in range(20)
    ]
    raft = world.nodes[leader].raft
    world.run_until(lambda: raft.commit_index < raft.log.last.index)
    world.stop(leader)
    assert all(world.wait_for_outcome(request_id).ok for request_id in request_ids)


def test_leader_waits_for_a_successor_whose_disk_is_slow() -> None:
    world, leader, followers = start_cluster(1, THREE_NODES)
    for name in followers:
        world.nodes[name].sync_us = (600 * MS, 600 * MS)
    for _ in range(60):  # A follower's clients keep the log busy.
        world.submit(followers[0], "put", key=b"k", value=b"v")
        world.run(25 * MS)
    world.stop(leader)
    assert any(world.nodes[name].raft.counters.get("transfer_elections") for name in followers)


@pytest.mark.parametrize(("election_ms", "limit_ms"), [(500, 1_200), (8_400, 9_000)])
def test_leader_does_not_wait_long_for_a_successor_that_stops_too(
    election_ms: int, limit_ms: int
) -> None:
    election_us = election_ms * MS
    world = World(1, timing=Timing(100 * MS, election_us, 2 * election_us, 2 * election_us))
    leader = world.serve()
    world.run(SECOND)
    world.peer_filter = lambda _sender, _receiver, msg: type(msg) not in (VoteResponse, PreVote)
    start_us = world.now_us
    world.stop(leader)
    assert world.now_us - start_us < limit_ms * MS


def test_leader_without_successor_still_shuts_down() -> None:
    world, leader, followers = start_cluster(1, THREE_NODES)
    for name in followers:
        world.crash(name)
    start_us = world.now_us
    world.stop(leader)
    assert world.now_us - start_us < 1_200 * MS


@pytest.mark.parametrize("seed", seeds(3))
def test_stopping_leader_does_not_campaign_after_transfer(seed: int) -> None:
    """The successor requests votes once but never wins.

    If the stopping node won instead, its shutdown would cause another election.
    """
    world, leader, _followers = start_cluster(seed, FIVE_NODES)
    term = world.nodes[leader].raft.term
    pre_vote_senders = set[str]()
    vote_request_receivers = set[str]()

    def should_deliver(sender: str, receiver: str, msg: object) -> bool:
        if isinstance(msg, PreVote):
            pre_vote_senders.add(sender)
            return sender == leader
        if isinstance(msg, RequestVote) and msg.term == term + 1:
            is_first = receiver not in vote_request_receivers
            vote_request_receivers.add(receiver)
            return is_first
        return not (isinstance(msg, VoteResponse) and msg.term == term + 1)

    world.peer_filter = should_deliver
    world.stop(leader)
    assert leader in vote_request_receivers
    assert leader not in pre_vote_senders
    world.peer_filter = accept_all
    world.run_until(world.is_serving)
