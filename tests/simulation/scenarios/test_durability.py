"""Tests that acknowledgements and votes are sent only after they are durable.

Every simulation checks this. These tests set up the timings that are most likely to violate it.
"""

from typing import Any

import pytest

from dkv._limits import MS, SECOND
from dkv_actors.core.messages.messages import AppendAccepted, AppendEntries, RequestVote
from tests.support.simulator.world import World


def record_peer_messages(world: World) -> list[tuple[str, str, Any]]:
    """Return a list that collects every later peer message as (sender, receiver, message)."""
    messages: list[tuple[str, str, Any]] = []

    def record(sender: str, receiver: str, msg: Any) -> bool:
        messages.append((sender, receiver, msg))
        return True

    world.peer_filter = record
    return messages


def test_empty_append_during_sync_is_acknowledged_only_after_next_sync() -> None:
    world = World(seed=1)
    leader = world.serve()
    slow, other = (name for name in world.names if name != leader)
    world.put(leader, b"before", b"")
    world.run(SECOND)
    world.pause(other)
    world.nodes[slow].sync_us = (400 * MS, 400 * MS)
    messages = record_peer_messages(world)
    first = world.submit(leader, "put", key=b"a", value=b"")
    # The follower is now syncing "a", so "b" has to wait for the next fsync.
    world.run(20 * MS)
    second = world.submit(leader, "put", key=b"b", value=b"")
    index = world.nodes[leader].raft.log.last.index + 1

    def has_sent_empty_append() -> bool:
        empty_appends = [
            msg
            for _sender, receiver, msg in messages
            if receiver == slow and isinstance(msg, AppendEntries) and not msg.entries
        ]
        return any(msg.prev_index == index for msg in empty_appends)

    def is_acknowledged() -> bool:
        indexes = [
            msg.index
            for sender, _receiver, msg in messages
            if sender == slow and isinstance(msg, AppendAccepted)
        ]
        return index in indexes

    world.run_until(has_sent_empty_append)
    world.run(20 * MS)
    assert world.nodes[slow].raft.log.last.index == index
    assert index not in world.nodes[slow].disk.entries
    assert not is_acknowledged()
    assert world.get_outcome(first) is world.get_outcome(second) is None
    world.run_until(is_acknowledged)
    assert index in world.nodes[slow].disk.entries
    assert world.wait_for_outcome(first).ok
    assert world.wait_for_outcome(second).ok


def create_two_candidates() -> tuple[World, str, str]:
    """Return a cluster of five and two candidates of the same term, with vote requests withheld.

    Such a tie depends on random timing, so seeds are tried until one produces it.
    """
    for seed in range(1, 50):
        world = World(seed, names=("n1", "n2", "n3", "n4", "n5"))
        world.crash(world.serve())
        world.peer_filter = lambda _sender, _receiver, msg: not isinstance(msg, RequestVote)
        for _ in range(200):
            world.run(10 * MS)
            candidates = [*dict.fromkeys(sender for sender, _to, _frame in world.held_frames)]
            if len(candidates) == 2:
                first, second = candidates
                if world.nodes[first].raft.term == world.nodes[second].raft.term:
                    return world, first, second
                break
    raise AssertionError("no two candidates of one term in any of these seeds")


@pytest.mark.parametrize("between_requests", ["nothing happens", "the voters lose their power"])
def test_node_votes_once_per_term_for_first_candidate(between_requests: str) -> None:
    """Two of five nodes campaign in the same term, and two voters receive both requests."""
    world, first, second = create_two_candidates()
    voters = [name for name in world.running() if name not in (first, second)]
    vote_requests = {first: [], second: []}
    for frame in world.held_frames:
        vote_requests[frame.sender].append(frame)
    world.held_frames[:] = vote_requests[first]
    world.release_held_frames()
    if between_requests != "nothing happens":
        world.run(5 * MS)
        for name in voters:
            world.restart(name)
    world.held_frames[:] = vote_requests[second]
    world.release_held_frames()
    world.run(20 * MS)
    assert world.leader() == first
    # `durable_votes()["log"]` is the (term, vote) that has been synced to the node's log file.
    disk = world.nodes[first].disk
    assert {world.nodes[name].disk.durable_votes()["log"] for name in voters} == {
        disk.durable_votes()["log"]
    }
