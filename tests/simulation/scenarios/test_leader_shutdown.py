"""A leader that stops hands over within one term, and writes wait only for a moment."""

import pytest

from dkv.limits import MS, SECOND
from dkv.messages.messages import Hello, PreVote, RequestVote, VoteResponse
from tests.support.seeds import seeds
from tests.support.simulator.world import World, accept_all

THREE = ("n1", "n2", "n3")
FIVE = ("n1", "n2", "n3", "n4", "n5")


def served(seed: int, names: tuple[str, ...]) -> tuple[World, str, list[str]]:
    """An idle cluster, its leader, and the followers in the order in which it would choose them."""
    world = World(seed, names)
    leader = world.serve()
    world.run(SECOND)
    return world, leader, [name for name in names if name != leader]


def stop_and_write(world: World, leader: str, through: str, dying: str = "") -> None:
    """Stop the leader. The next term has a leader, and a write succeeds, within half a second."""
    session = world.open_session(through)
    world.run(20 * MS)
    term = world.nodes[leader].raft.term
    began_us = world.now_us
    if dying:
        world.crash(dying)
    world.stop(leader)
    assert world.put(through, b"k", b"v", session=session, first=1, lowest=1).ok
    assert world.nodes[through].raft.term == term + 1
    assert world.now_us - began_us < 500 * MS


@pytest.mark.parametrize("seed", seeds(3))
def test_followers_that_missed_each_others_restart_elect_the_successor(seed: int) -> None:
    """A node's first Hello is lost, because its links are not up yet. So the successor addresses
    its requests to their earlier boots, and they answer with a Hello and not with a vote."""
    world, leader, followers = served(seed, FIVE)
    world.call_admin(leader, "leader_transfer", name=followers[0])  # now it knows every boot
    world.run(SECOND)
    world.call_admin(followers[0], "leader_transfer", name=leader)
    world.run(SECOND)
    for name in followers[1:]:
        world.crash(name)
        world.run(SECOND)
        world.peer_filter = lambda _a, b, x: b == leader or not isinstance(x, Hello)
        world.start(name)
        world.run(2 * SECOND)
    world.peer_filter = accept_all
    stop_and_write(world, leader, followers[0])


@pytest.mark.parametrize("kind", [RequestVote, VoteResponse])
@pytest.mark.parametrize("seed", seeds(2))
def test_the_first_letters_of_the_election_may_be_lost(seed: int, kind: type) -> None:
    world, leader, followers = served(seed, THREE)
    lost: set[tuple[str, str]] = set()

    def passes(sender: str, receiver: str, msg: object) -> bool:
        if not isinstance(msg, kind) or (sender, receiver) in lost:
            return True
        lost.add((sender, receiver))
        return False

    world.peer_filter = passes
    stop_and_write(world, leader, followers[0])
    assert lost


@pytest.mark.parametrize("seed", seeds(3))
def test_the_old_leader_stays_until_its_vote_has_arrived(seed: int) -> None:
    """The followers cannot reach each other yet, so the successor needs that vote."""
    world, leader, (first, second) = served(seed, THREE)
    world.blocked = {(first, second), (second, first)}
    term = world.nodes[leader].raft.term
    votes = list[object]()

    def passes(_sender: str, _receiver: str, msg: object) -> bool:
        votes.extend([msg] if isinstance(msg, VoteResponse) else [])
        return not isinstance(msg, VoteResponse) or len(votes) > 1

    world.peer_filter = passes
    world.stop(leader)
    assert world.leader() == first
    assert world.nodes[first].raft.term == term + 1


@pytest.mark.parametrize("seed", seeds(3))
def test_a_successor_that_has_just_died_is_passed_over(seed: int) -> None:
    world, leader, followers = served(seed, FIVE)
    stop_and_write(world, leader, followers[1], dying=followers[0])


@pytest.mark.parametrize("seed", seeds(3))
def test_writes_that_are_under_way_at_the_stopping_leader_are_answered(seed: int) -> None:
    world, leader, _followers = served(seed, THREE)
    asked = [world.submit(leader, "put", key=b"%d" % number, value=b"v") for number in range(20)]
    raft = world.nodes[leader].raft
    world.run_until(lambda: raft.commit_index < raft.tail.last.index)
    world.stop(leader)
    assert all(world.wait_for_outcome(request).ok for request in asked)


def test_a_leader_without_a_successor_stops_all_the_same() -> None:
    world, leader, followers = served(1, THREE)
    for name in followers:
        world.crash(name)
    began_us = world.now_us
    world.stop(leader)
    assert world.now_us - began_us < 1_200 * MS


@pytest.mark.parametrize("seed", seeds(3))
def test_a_leader_that_has_handed_over_does_not_campaign_while_it_waits(seed: int) -> None:
    """Its successor is heard once and never leads. If this node won instead, its end would cost
    one more election."""
    world, leader, _followers = served(seed, FIVE)
    term = world.nodes[leader].raft.term
    askers = set[str]()
    asked = set[str]()

    def passes(sender: str, receiver: str, msg: object) -> bool:
        if isinstance(msg, PreVote):
            askers.add(sender)
            return sender == leader
        if isinstance(msg, RequestVote) and msg.term == term + 1:
            is_first = receiver not in asked
            asked.add(receiver)
            return is_first
        return not (isinstance(msg, VoteResponse) and msg.term == term + 1)

    world.peer_filter = passes
    world.stop(leader)
    assert leader in asked
    assert leader not in askers
    world.peer_filter = accept_all
    world.run_until(world.is_serving)
