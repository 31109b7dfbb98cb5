"""Each client gets the answer to its own write, and each write is applied once."""

from typing import Any

import pytest

from dkv.limits import MS, SECOND, ClusterLimits
from dkv.messages.messages import AppendEntries, PreVote, Propose
from tests.support.seeds import seeds
from tests.support.simulator.load_clients import LoadClient, stop_and_verify
from tests.support.simulator.world import World


def in_session(number: int, sequence: int, **more: Any) -> dict[str, Any]:
    return {"session": number, "first": sequence, "lowest": 1, **more}


def test_a_result_for_an_earlier_run_of_a_node_is_not_taken_for_the_present_one() -> None:
    """The first batch of the node's first run is applied while its second run waits for its own
    first batch. Node and batch number are equal; only the boot id differs."""
    world = World(seed=1)
    leader = world.serve()
    origin = next(n for n in world.names if n != leader)
    world.run(SECOND)  # its watermark knows that the cluster is open
    world.peer_filter = lambda _a, _b, x: not (isinstance(x, AppendEntries) and x.entries)
    first = world.submit(origin, "put", key=b"first", value=b"")
    world.run(20 * MS)
    world.restart(origin)
    world.run_until(world.is_serving)
    second = world.submit(origin, "put", key=b"second", value=b"")
    world.run(20 * MS)
    assert world.nodes[leader].raft.tail.last.index == world.nodes[leader].raft.commit_index + 2
    world.release_held_frames()
    assert world.wait_for_outcome(second).result == 2
    world.run(SECOND)
    assert world.get_outcome(first) is None
    assert world.get(origin, b"first").item.key_revision == 1
    assert world.get(origin, b"second").item.key_revision == 2


@pytest.mark.parametrize("through", ["the same node", "two nodes"])
def test_only_one_of_two_commands_with_the_same_sequence_is_executed(through: str) -> None:
    world = World(seed=2)
    leader = world.serve()
    session = world.open_session(leader)
    other = next(n for n in world.names if n != leader)
    header = in_session(session, 1)
    asked = world.submit(leader, "put", header, key=b"a", value=b"")
    node = leader if through == "the same node" else other
    again = world.submit(node, "put", header, key=b"b", value=b"")
    one = world.wait_for_outcome(asked)
    two = world.wait_for_outcome(again)
    assert sorted((one.code, two.code)) == ["ok", "sequence_reused"]
    executed, refused = (b"a", b"b") if one.ok else (b"b", b"a")
    assert {one.applied, two.applied} == {"yes", "no"}
    assert world.get(leader, executed).item
    assert not world.get(leader, refused).item


def test_a_retry_gets_the_answer_of_the_first_attempt() -> None:
    world = World(seed=3)
    leader = world.serve()
    session = world.open_session(leader)
    replies = [
        world.call(node, "put", in_session(session, 1), key=b"k", value=b"v")
        for node in world.names
    ]
    assert [r.result for r in replies] == [1, 1, 1]
    assert world.get(leader, b"k").item.version == 1
    refused = world.call(leader, "put", in_session(session, 2), key=b"k", value=b"w", expected=99)
    assert world.put(leader, b"k", b"other").ok
    again = world.call(leader, "put", in_session(session, 2), key=b"k", value=b"w", expected=99)
    assert refused.code == again.code == "condition_failed"
    assert refused.error == again.error
    assert again.error["key_revision"] == 1


def test_a_retry_after_its_session_expired_is_refused_and_not_executed() -> None:
    world = World(seed=4, limits=ClusterLimits(session_ttl_ms=2_000))
    leader = world.serve()
    session = world.open_session(leader)
    assert world.call(leader, "put", in_session(session, 1), key=b"k", value=b"1").ok
    world.run(5 * SECOND)  # the cluster is idle, so the leader writes the time to the log
    again = world.call(leader, "put", in_session(session, 1), key=b"k", value=b"1")
    assert (again.code, again.applied) == ("session_lost", "no")  # `no`: not by this attempt
    assert world.get(leader, b"k").item.version == 1


def test_a_session_in_use_does_not_expire() -> None:
    world = World(seed=5, limits=ClusterLimits(session_ttl_ms=2_000))
    leader = world.serve()
    session = world.open_session(leader)
    for _ in range(6):
        world.run(1_500 * MS)
        assert world.call(leader, "keep_alive", session=session).ok
    assert world.call(leader, "put", in_session(session, 1), key=b"k", value=b"1").ok


def test_a_proposal_stuck_in_a_paused_leader_has_an_unknown_outcome() -> None:
    world = World(seed=6)
    leader = world.serve()
    origin = next(n for n in world.names if n != leader)
    world.run(SECOND)
    world.pause(leader)
    asked = world.submit(origin, "put", {"ttl_ms": 100}, key=b"k", value=b"v")
    world.run(200 * MS)
    assert world.wait_for_outcome(asked, 0).code == "timeout"
    assert world.wait_for_outcome(asked, 0).applied == "unknown"
    world.resume(leader)
    world.run(SECOND)
    assert world.leader() == leader


def test_a_proposal_is_not_refused_if_its_leader_steps_down_and_is_elected_again() -> None:
    """1. The leader and the third node pause. The origin has relayed a proposal, and elects nobody.
    2. The leader wakes after an election timeout. It appends the proposal, and steps down.
    3. It is elected again, because its log is the longest. So the proposal is committed."""
    world = World(seed=8)
    leader = world.serve()
    origin, third = (n for n in world.names if n != leader)
    world.run(SECOND)
    world.peer_filter = lambda a, _b, x: a == leader or not isinstance(x, PreVote)
    world.pause(leader)
    world.pause(third)
    asked = world.submit(origin, "put", {"ttl_ms": 10_000}, key=b"k", value=b"v")
    world.run(1_500 * MS)
    term = world.nodes[leader].raft.term
    world.resume(leader)
    world.resume(third)
    world.run_until(lambda: world.leader() == leader and world.nodes[leader].raft.term > term)
    assert world.nodes[leader].raft.counters.get("step_downs") == 1
    reply = world.wait_for_outcome(asked)
    assert reply.ok
    assert world.get(origin, b"k").item


def test_a_leader_that_wakes_refuses_proposals_that_are_too_old() -> None:
    """The proposal is older than the leader's last round of heartbeats: no client waits for it."""
    world = World(seed=7)
    leader = world.serve()
    origin = next(n for n in world.names if n != leader)
    world.run(SECOND)
    world.peer_filter = lambda a, _b, x: not (a == origin and isinstance(x, Propose))
    asked = world.submit(origin, "put", {"ttl_ms": 150}, key=b"k", value=b"v")
    world.run(SECOND)
    assert world.wait_for_outcome(asked, 0).applied == "unknown"
    world.release_held_frames()
    world.run(SECOND)
    assert not world.get(leader, b"k").item
    assert world.nodes[leader].raft.counters.get("proposals_expired") == 1


@pytest.mark.parametrize("seed", seeds(12))
def test_a_definitely_refused_write_is_never_applied_later(seed: int) -> None:
    """Leaders, and sometimes other nodes too, pause for up to two seconds, and may lead again.
    Clients write without a session and with short deadlines through every node. In the end every
    write with `applied: yes` exists, and none with `no`."""
    world = World(seed)
    world.serve()
    asked: dict[bytes, int] = {}
    for round_number in range(12):
        for paused in {world.leader() or "n1": 0, world.rng.choice(world.names): 0}:
            world.pause(paused)
            wakes_us = world.now_us + world.rng.randint(0, 2_000) * MS
            world.at(wakes_us, lambda name=paused: world.resume(name))  # type: ignore[misc]
        for step in range(12):
            key = b"%d/%d" % (round_number, step)
            ttl_ms = world.rng.choice((20, 150, 700, 2_000))
            through = world.rng.choice(world.names)
            asked[key] = world.submit(through, "put", {"ttl_ms": ttl_ms}, key=key, value=b"")
            world.run(world.rng.randint(0, 200) * MS)
        world.run(SECOND)
    world.run(5 * SECOND)
    world.run_until(world.is_serving)
    known = {"yes": 0, "no": 0, "unknown": 0}
    for key, request in asked.items():
        applied = world.wait_for_outcome(request).applied
        known[applied] += 1
        is_there = world.get("n1", key).item is not None
        assert applied == "unknown" or is_there == (applied == "yes"), f"seed {seed}: {key!r}"
    assert known["yes"] > 20
    assert known["unknown"] > 5


@pytest.mark.parametrize("seed", seeds(4))
def test_every_sequence_is_executed_once_under_loss_and_duplication(seed: int) -> None:
    world = World(seed)
    world.serve()
    world.loss = 0.10
    world.duplication = 0.30
    clients = [LoadClient(world, number) for number in range(5)]
    for client in clients:
        client.start()
    world.run(10 * SECOND)
    world.loss = world.duplication = 0.0
    stop_and_verify(world, clients)
    assert sum(c.increments for c in clients) > 20
