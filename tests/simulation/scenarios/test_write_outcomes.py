"""Tests that each write is applied at most once and that its client gets the correct outcome."""

import pytest

from dkv._limits import MS, SECOND
from dkv_actors.core.limits import StateLimits
from dkv_actors.core.messages.messages import AppendEntries, PreVote, Propose
from tests.support.protocol.requests import session_header
from tests.support.seeds import seeds
from tests.support.simulator.load_clients import LoadClient, stop_and_verify
from tests.support.simulator.world import World


def test_result_from_before_restart_is_not_matched_to_new_request() -> None:
    """A batch from before the restart is applied while the node waits for its new first batch.

    A node forwards writes in numbered batches, and the numbers begin again after a restart. The two
    batches therefore differ only in the boot id.
    """
    world = World(seed=1)
    # `serve` starts the nodes, and returns the name of the leader.
    leader = world.serve()
    origin = next(name for name in world.names if name != leader)
    world.run(SECOND)  # Let the node persist that the cluster is bootstrapped.
    world.peer_filter = lambda _sender, _receiver, msg: (
        not (isinstance(msg, AppendEntries) and msg.entries)
    )
    first = world.submit(origin, "put", key=b"first", value=b"")
    world.run(20 * MS)
    world.restart(origin)
    world.run_until(world.is_serving)
    second = world.submit(origin, "put", key=b"second", value=b"")
    world.run(20 * MS)
    assert world.nodes[leader].raft.log.last.index == world.nodes[leader].raft.commit_index + 2
    world.release_held_frames()
    # The result of a put is its revision.
    assert world.wait_for_outcome(second).result == 3
    world.run(SECOND)
    assert world.get_outcome(first) is None
    assert world.get(origin, b"first").item.mod_revision == 2
    assert world.get(origin, b"second").item.mod_revision == 3


@pytest.mark.parametrize("endpoint", ["the same node", "two nodes"])
def test_only_one_of_two_writes_with_same_sequence_is_executed(endpoint: str) -> None:
    world = World(seed=2)
    leader = world.serve()
    session = world.open_session(leader)
    other = next(name for name in world.names if name != leader)
    header = session_header(session, 1)
    request_id = world.submit(leader, "put", header, key=b"a", value=b"")
    node = leader if endpoint == "the same node" else other
    duplicate_id = world.submit(node, "put", header, key=b"b", value=b"")
    first = world.wait_for_outcome(request_id)
    second = world.wait_for_outcome(duplicate_id)
    assert sorted((first.code, second.code)) == ["ok", "sequence_reused"]
    executed_key, rejected_key = (b"a", b"b") if first.ok else (b"b", b"a")
    assert {first.applied, second.applied} == {"yes", "no"}
    assert world.get(leader, executed_key).item
    assert not world.get(leader, rejected_key).item


def test_retry_gets_response_of_first_attempt() -> None:
    world = World(seed=3)
    leader = world.serve()
    session = world.open_session(leader)
    replies = [
        world.call(node, "put", session_header(session, 1), key=b"k", value=b"v")
        for node in world.names
    ]
    assert [reply.result for reply in replies] == [2, 2, 2]
    assert world.get(leader, b"k").item.version == 1
    rejection = world.call(
        leader, "put", session_header(session, 2), key=b"k", value=b"w", expected=99
    )
    assert world.put(leader, b"k", b"other").ok
    retry = world.call(leader, "put", session_header(session, 2), key=b"k", value=b"w", expected=99)
    assert rejection.code == retry.code == "condition_failed"
    assert rejection.error == retry.error
    assert retry.error["mod_revision"] == 2


def test_retry_after_its_session_expired_is_rejected_and_not_executed() -> None:
    world = World(seed=4, limits=StateLimits(session_ttl_ms=2_000))
    leader = world.serve()
    session = world.open_session(leader)
    assert world.call(leader, "put", session_header(session, 1), key=b"k", value=b"1").ok
    world.run(5 * SECOND)  # The idle leader appends an EXPIRE entry for the session.
    retry = world.call(leader, "put", session_header(session, 1), key=b"k", value=b"1")
    # "no" refers only to this attempt.
    assert (retry.code, retry.applied) == ("session_lost", "no")
    assert world.get(leader, b"k").item.version == 1


def test_session_in_use_does_not_expire() -> None:
    world = World(seed=5, limits=StateLimits(session_ttl_ms=2_000))
    leader = world.serve()
    session = world.open_session(leader)
    for _ in range(6):
        world.run(1_500 * MS)
        assert world.call(leader, "keep_alive", session=session).ok
    assert world.call(leader, "put", session_header(session, 1), key=b"k", value=b"1").ok


def test_proposal_stuck_in_paused_leader_has_unknown_outcome() -> None:
    world = World(seed=6)
    leader = world.serve()
    origin = next(name for name in world.names if name != leader)
    world.run(SECOND)
    world.pause(leader)
    # "ttl_ms" is the timeout of the request.
    request_id = world.submit(origin, "put", {"ttl_ms": 100}, key=b"k", value=b"v")
    world.run(200 * MS)
    assert world.wait_for_outcome(request_id, 0).code == "timeout"
    assert world.wait_for_outcome(request_id, 0).applied == "unknown"
    world.resume(leader)
    world.run(SECOND)
    assert world.leader() == leader


def test_proposal_succeeds_if_leader_steps_down_and_is_reelected() -> None:
    """Stepping down must not reject a proposal that is already in the log.

    1. The leader and the third node pause. The origin forwards a proposal.
    2. The leader resumes after an election timeout, appends the proposal, and steps down.
    3. The leader is re-elected because its log is the longest, and commits the proposal.
    """
    world = World(seed=8)
    leader = world.serve()
    origin, third = (name for name in world.names if name != leader)
    world.run(SECOND)
    world.peer_filter = lambda sender, _receiver, msg: (
        sender == leader or not isinstance(msg, PreVote)
    )
    world.pause(leader)
    world.pause(third)
    request_id = world.submit(origin, "put", {"ttl_ms": 10_000}, key=b"k", value=b"v")
    world.run(1_500 * MS)
    term = world.nodes[leader].raft.term
    world.resume(leader)
    world.resume(third)
    world.run_until(lambda: world.leader() == leader and world.nodes[leader].raft.term > term)
    assert world.nodes[leader].raft.counters.get("step_downs") == 1
    reply = world.wait_for_outcome(request_id)
    assert reply.ok
    assert world.get(origin, b"k").item


def test_leader_drops_expired_proposals() -> None:
    """The proposal arrives after its deadline, when no client is waiting for it any more."""
    world = World(seed=7)
    leader = world.serve()
    origin = next(name for name in world.names if name != leader)
    world.run(SECOND)
    world.peer_filter = lambda sender, _receiver, msg: (
        not (sender == origin and isinstance(msg, Propose))
    )
    request_id = world.submit(origin, "put", {"ttl_ms": 150}, key=b"k", value=b"v")
    world.run(SECOND)
    assert world.wait_for_outcome(request_id, 0).applied == "unknown"
    world.release_held_frames()
    world.run(SECOND)
    assert not world.get(leader, b"k").item
    assert world.nodes[leader].raft.counters.get("proposals_expired") == 1


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(6))
def test_definitely_rejected_write_is_never_applied_later(seed: int) -> None:
    """Every write reported as applied must exist, and none reported as not applied.

    Leaders and other nodes pause for up to two seconds. Meanwhile clients write through every node,
    without a session and with short deadlines.
    """
    world = World(seed)
    world.serve()
    request_ids: dict[bytes, int] = {}
    for round_number in range(12):
        for paused_node in dict.fromkeys((world.leader() or "n1", world.rng.choice(world.names))):
            world.pause(paused_node)
            resume_us = world.now_us + world.rng.randint(0, 2_000) * MS
            world.at(resume_us, lambda name=paused_node: world.resume(name))
        for step in range(12):
            key = b"%d/%d" % (round_number, step)
            ttl_ms = world.rng.choice((20, 150, 700, 2_000))
            endpoint = world.rng.choice(world.names)
            request_ids[key] = world.submit(endpoint, "put", {"ttl_ms": ttl_ms}, key=key, value=b"")
            world.run(world.rng.randint(0, 200) * MS)
        world.run(SECOND)
    world.run(5 * SECOND)
    world.run_until(world.is_serving)
    counts = {"yes": 0, "no": 0, "unknown": 0}
    for key, request in request_ids.items():
        applied = world.wait_for_outcome(request).applied
        counts[applied] += 1
        exists = world.get("n1", key).item is not None
        assert applied == "unknown" or exists == (applied == "yes"), f"seed {seed}: {key!r}"
    assert counts["yes"] > 20
    assert counts["unknown"] > 5


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(2))
def test_every_sequence_is_executed_once_under_loss_and_duplication(seed: int) -> None:
    world = World(seed)
    world.serve()
    world.loss = 0.10
    world.duplication = 0.30
    # These clients increment counters, which reveals lost and repeated writes.
    clients = [LoadClient(world, number) for number in range(5)]
    for client in clients:
        client.start()
    world.run(10 * SECOND)
    world.loss = 0.0
    world.duplication = 0.0
    stop_and_verify(world, clients)
    assert sum(client.increments for client in clients) > 20
