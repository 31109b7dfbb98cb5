"""Nodes promise nothing that a power cut could take back: acknowledgements and votes.

Every world checks this (`tests.support.simulator.invariants`). These tests create the most difficult moments.
"""

from typing import Any

import pytest

from dkv.limits import MS, SECOND
from dkv.messages.messages import AppendAccepted, AppendEntries, RequestVote
from tests.support.simulator.world import World


def spoken(world: World) -> list[tuple[str, str, Any]]:
    """Return a list that will get every letter between nodes: sender, receiver, letter."""
    heard: list[tuple[str, str, Any]] = []

    def listen(sender: str, receiver: str, msg: Any) -> bool:
        heard.append((sender, receiver, msg))
        return True

    world.peer_filter = listen
    return heard


def test_an_empty_append_during_a_sync_is_acknowledged_only_after_the_next_sync() -> None:
    world = World(seed=1)
    leader = world.serve()
    slow, other = (n for n in world.names if n != leader)
    world.put(leader, b"before", b"")
    world.run(SECOND)
    world.pause(other)
    world.nodes[slow].sync_us = (400 * MS, 400 * MS)
    heard = spoken(world)
    first = world.submit(leader, "put", key=b"a", value=b"")
    world.run(20 * MS)  # a is being synced; b finds the log busy
    second = world.submit(leader, "put", key=b"b", value=b"")
    index = world.nodes[leader].raft.tail.last.index + 1

    def asked_again() -> bool:
        empty = [
            x for _a, b, x in heard if b == slow and isinstance(x, AppendEntries) and not x.entries
        ]
        return any(x.prev_index == index for x in empty)

    def acknowledged() -> bool:
        said = [x.index for a, _b, x in heard if a == slow and isinstance(x, AppendAccepted)]
        return index in said

    world.run_until(asked_again)
    world.run(20 * MS)
    assert world.nodes[slow].raft.tail.last.index == index
    assert index not in world.nodes[slow].disk.entries
    assert not acknowledged()
    assert world.get_outcome(first) is world.get_outcome(second) is None
    world.run_until(acknowledged)
    assert index in world.nodes[slow].disk.entries
    assert world.wait_for_outcome(first).ok
    assert world.wait_for_outcome(second).ok


def rivals() -> tuple[World, str, str]:
    """Let two of five nodes campaign in the same term, and hold their requests. Whether this
    happens depends on every random choice, so seeds are tried in turn."""
    for seed in range(1, 50):
        world = World(seed, names=("n1", "n2", "n3", "n4", "n5"))
        world.crash(world.serve())
        world.peer_filter = lambda _a, _b, x: not isinstance(x, RequestVote)
        for _ in range(200):
            world.run(10 * MS)
            found = [*dict.fromkeys(sender for sender, _to, _frame in world.held_frames)]
            if len(found) == 2:
                first, second = found
                if world.nodes[first].raft.term == world.nodes[second].raft.term:
                    return world, first, second
                break
    raise AssertionError("no two candidates of one term in any of these seeds")


@pytest.mark.parametrize("meanwhile", ["nothing happens", "the voters lose their power"])
def test_a_node_votes_once_per_term_for_the_first_candidate(meanwhile: str) -> None:
    """Two of five nodes campaign in the same term. Two others get requests of both."""
    world, first, second = rivals()
    voters = [n for n in world.running() if n not in (first, second)]
    asked = {name: [f for f in world.held_frames if f[0] == name] for name in (first, second)}
    world.held_frames[:] = asked[first]
    world.release_held_frames()
    if meanwhile != "nothing happens":
        world.run(5 * MS)
        for name in voters:
            world.restart(name)
    world.held_frames[:] = asked[second]
    world.release_held_frames()
    world.run(20 * MS)
    assert world.leader() == first
    disk = world.nodes[first].disk
    assert {world.nodes[n].disk.durable_votes()["log"] for n in voters} == {
        disk.durable_votes()["log"]
    }
