"""The client's retry engine without sockets: routing, retries, failover and call outcomes.

`sequence_numbers` is the triple (session id, the write's sequence number, lowest pending sequence
number). The first session has the id 7. An attempt times out after 1.5 s and a call after 5 s.

The harness plays the nodes: `client.sent` lists the operations that they have received, and `take`
removes the oldest.
"""

import gc
import weakref
from random import Random
from typing import Any

import pytest

from dkv._errors import (
    Code,
    ConditionFailed,
    Denied,
    Rejected,
    RequestError,
    Unavailable,
    Uncertain,
)
from dkv._limits import CLIENT_WINDOW_BYTES, KIB, MIB, MS, SECOND, SEQUENCE_WINDOW
from dkv._packing import pack
from dkv._protocol import ops
from dkv.client._engine.grouping import CallResult
from tests.support.client.client_harness import NODES, ClientHarness, build_error, build_reply


def assert_succeeded(client: ClientHarness) -> None:
    """Assert that exactly one call has completed, and that it succeeded."""
    ((result, error),) = client.outcomes
    assert result is not None
    assert error is None


# -- Responses -------------------------------------------------------------------------------------
def test_first_write_opens_session() -> None:
    client = ClientHarness()
    assert client.put().sequence_numbers == (7, 1, 1)
    assert client.put().sequence_numbers == (7, 2, 1)
    assert client.outcomes == []


def test_duplicate_response_is_ignored() -> None:
    client = ClientHarness()
    sent = client.put()
    client.respond(sent)
    client.respond(sent)
    client.wait(60 * SECOND)
    assert len(client.outcomes) == 1
    assert_succeeded(client)
    assert client.sent == []


def test_unserializable_value_raises_without_using_sequence_number() -> None:
    client = ClientHarness()
    client.respond(client.put())
    with pytest.raises(TypeError):
        client.retries.start(("put", b"k", object()), print, 1 * SECOND)
    sent = client.put()
    assert sent.sequence_numbers == (7, 2, 2)
    assert sent.op == ("put", b"k", b"v")


def test_completed_call_is_freed_immediately() -> None:
    client = ClientHarness()
    gc.disable()
    try:
        call = weakref.ref(client.start("get"))
        client.respond(client.take("get"), None)
        assert call() is None
    finally:
        gc.enable()
    # In contrast, the engine keeps a pending call alive.
    client.start("get")
    client.wait(60 * SECOND)
    assert len(client.sent) > 1
    assert len(client.outcomes) == 2


def test_lowest_pending_sequence_advances_with_responses() -> None:
    client = ClientHarness()
    first = client.put()
    second = client.put()
    client.respond(second)
    assert client.put().sequence_numbers == (7, 3, 1)
    client.respond(first)
    assert client.put().sequence_numbers == (7, 4, 3)


def test_in_flight_bytes_are_limited() -> None:
    client = ClientHarness()
    client.respond(client.put())
    for _ in range(40):
        client.start("put", value=bytes(MIB - KIB))
    for remaining in range(40, 0, -1):
        assert len(client.sent) == min(remaining, CLIENT_WINDOW_BYTES // MIB)
        client.respond(client.take("put"))
    assert [error for _result, error in client.outcomes] == [None] * 41


def test_session_window_is_not_exceeded() -> None:
    """The window limits how far a sequence number may be ahead of the lowest pending one."""
    client = ClientHarness()
    sent = [client.put() for _ in range(SEQUENCE_WINDOW)]
    client.start("put")
    assert client.sent == []
    client.respond(sent[1])
    assert client.sent == []
    client.respond(sent[0])
    assert client.take("put").sequence_numbers == (7, SEQUENCE_WINDOW + 1, 3)


@pytest.mark.parametrize(
    "frame",
    [
        b"",
        b"\xc1",
        b"\xdd\xff\xff\xff\xff",
        pack(7),
        pack((4, (1, 0, None, 1, (1,)))),
        pack({2: 2}),
    ],
)
def test_malformed_message_is_dropped(frame: bytes) -> None:
    client = ClientHarness()
    sent = client.put()
    client.send_frame(sent.endpoint, frame)
    assert client.outcomes == []
    client.respond(sent)
    assert len(client.outcomes) == 1


@pytest.mark.parametrize(
    "fields",
    [
        (),
        (0, None, 1),
        (0, None, 1, 7),
        (-1, None, 1, (1,)),
        (1, None, 1, (1,)),
        (0, None, 1, (1, 1)),
        (True, None, 1, (1,)),
        ("0", None, 1, (1,)),
        (0, "no", 1, (1,)),
        (0, ("no",), 1, (None,)),
        (0, ({"op_index": "0", "code": "busy"},), 1, (None,)),
        (0, 7, 1, (None,)),
    ],
)
def test_malformed_reply_does_not_affect_other_replies_in_frame(fields: tuple[Any, ...]) -> None:
    client = ClientHarness(nodes=1)
    client.respond(client.put())
    first = client.put()
    second = client.put()
    malformed_reply = first.message.id, *fields
    client.send_replies(
        0, malformed_reply, 7, build_reply(second, 5), ("x", *fields), (12345, 0, None, 1, (1,))
    )
    assert [response and response.result for response, _error in client.outcomes] == [1, 5]
    client.respond(first)
    assert len(client.outcomes) == 3


def test_extra_reply_fields_are_ignored() -> None:
    client = ClientHarness(nodes=1)
    sent = client.put()
    client.send_replies(0, (*build_reply(sent, 5), None, "new"))
    assert client.outcomes == [(CallResult(result=5, revision=9, node="n1"), None)]


# -- Retries ---------------------------------------------------------------------------------------
def test_timeout_fails_over_with_same_sequence_number() -> None:
    client = ClientHarness()
    first = client.put()
    client.wait(2 * SECOND)
    retry = client.take("put")
    assert retry.endpoint != first.endpoint
    assert retry.sequence_numbers == first.sequence_numbers
    assert retry.op == first.op
    assert retry.message.id != first.message.id
    # A late response to the first attempt is still valid.
    client.respond(first)
    assert_succeeded(client)


def test_disconnect_fails_over_with_same_sequence_number() -> None:
    client = ClientHarness()
    first = client.put()
    client.disconnect(first.endpoint)
    retry = client.take("put")
    assert retry.endpoint != first.endpoint
    assert retry.sequence_numbers == first.sequence_numbers


def test_transient_rejection_is_retried() -> None:
    client = ClientHarness()
    first = client.put()
    client.reject(first, Code.NO_LEADER)
    assert client.sent == []
    client.wait(1 * SECOND)
    retry = client.take("put")
    assert retry.sequence_numbers == first.sequence_numbers
    client.respond(retry)
    assert_succeeded(client)


def test_permanent_error_is_not_retried() -> None:
    client = ClientHarness()
    client.respond(client.put(), Code.CONDITION_FAILED)
    assert isinstance(client.error, ConditionFailed)
    client.wait(60 * SECOND)
    assert client.sent == []


def test_nothing_is_sent_after_the_deadline() -> None:
    client = ClientHarness()
    client.put()
    client.wait(60 * SECOND)
    count = len(client.sent)
    assert count >= 2
    assert all(op.message.ttl_ms <= 5_000 for op in client.sent)
    assert isinstance(client.error, Uncertain)
    assert (len(client.outcomes), client.error.code) == (1, Code.TIMEOUT)


def test_each_attempt_carries_remaining_time() -> None:
    client = ClientHarness()
    assert client.put().message.ttl_ms == 5_000
    client.wait(2 * SECOND)
    assert client.take("put").message.ttl_ms == pytest.approx(3_500, abs=1)


def test_progress_notice_restarts_the_attempt_timeout() -> None:
    client = ClientHarness()
    sent = client.put()
    for _ in range(3):
        client.wait(SECOND)
        client.send_replies(sent.endpoint, (sent.message.id, 0, None, 0, ()))
    client.wait(1_400 * MS)
    assert (client.sent, client.outcomes) == ([], [])
    client.wait(200 * MS)
    assert client.take("put").endpoint != sent.endpoint


def test_large_write_leaves_a_frozen_node_in_time_for_another() -> None:
    client = ClientHarness()
    client.respond(client.put())
    client.start("put", 4 * SECOND, value=bytes(1_500_000))
    first = client.take("put")
    client.wait(2 * SECOND)
    assert client.take("put").endpoint != first.endpoint


def test_attempt_timeout_grows_with_in_flight_bytes() -> None:
    client = ClientHarness()
    client.respond(client.put())
    client.sent.clear()
    for _ in range(15):
        client.start("put", 60 * SECOND, value=bytes(1 << 20))
    client.wait(3 * SECOND)
    # With the normal timeout, all 15 puts would have been sent twice by now.
    assert len(client.sent) < 25
    client.wait(14 * SECOND)
    assert len(client.sent) >= 30
    for sent in client.sent:
        client.respond(sent)
    client.sent.clear()
    client.start("put")
    client.wait(1_600 * MS)
    assert len(client.sent) == 2


def test_send_is_retried_if_queue_is_full() -> None:
    client = ClientHarness()
    client.respond(client.put())
    client.full = True  # The socket's send queue is full.
    client.start("put")
    assert client.sent == []
    client.full = False
    client.wait(100 * MS)
    assert client.take("put").sequence_numbers == (7, 2, 2)


# -- Outcomes --------------------------------------------------------------------------------------
def test_failure_is_definite_if_every_attempt_was_rejected() -> None:
    client = ClientHarness()
    sent = client.put()
    while True:
        client.reject(sent, Code.NO_LEADER)
        client.wait(600 * MS)
        if client.outcomes:
            break
        sent = client.take("put")
    assert isinstance(client.error, Unavailable)
    assert (client.error.code, client.error.applied) == (Code.NO_LEADER, "no")


def test_rejection_after_timeout_is_uncertain() -> None:
    client = ClientHarness()
    client.put()
    client.wait(1_600 * MS)
    client.reject(client.take("put"), Code.TOO_LARGE)
    assert isinstance(client.error, Uncertain)
    assert (client.error.code, client.error.applied) == (Code.TOO_LARGE, "unknown")


def test_one_unknown_attempt_makes_the_outcome_unknown() -> None:
    client = ClientHarness()
    client.reject(client.put(), Code.TIMEOUT, "unknown")
    client.wait(10 * MS)
    for _ in range(40):
        if client.outcomes:
            break
        if client.sent:
            client.reject(client.take("put"), Code.NO_LEADER)
        client.wait(600 * MS)
    assert isinstance(client.error, Uncertain)
    assert (client.error.code, client.error.applied) == (Code.TIMEOUT, "unknown")


def test_state_machine_error_is_definite_despite_earlier_timeout() -> None:
    client = ClientHarness()
    client.put()
    client.wait(1_600 * MS)
    client.respond(client.take("put"), Code.CONDITION_FAILED)
    assert isinstance(client.error, ConditionFailed)


def test_successful_retry_resolves_unknown_outcome() -> None:
    client = ClientHarness()
    client.reject(client.put(), Code.TIMEOUT, "unknown")
    client.wait(10 * MS)
    client.respond(client.take("put"))
    assert_succeeded(client)


def test_write_that_reached_no_node_is_definitely_not_applied() -> None:
    client = ClientHarness()
    client.respond(client.put())
    for endpoint in range(3):
        client.disconnect(endpoint, "nothing answers there")
    client.start("put")
    client.wait(6 * SECOND)
    assert isinstance(client.error, Unavailable)
    assert "nothing answers there" in str(client.error)


def test_sessionless_write_is_retried_only_after_definite_rejection() -> None:
    client = ClientHarness()
    client.start("leader_transfer")
    first = client.take("leader_transfer")
    assert first.sequence_numbers[:2] == (0, 0)
    client.reject(first, Code.NO_LEADER)
    client.wait(600 * MS)
    client.disconnect(client.take("leader_transfer").endpoint)
    assert isinstance(client.error, Uncertain)
    client.wait(60 * SECOND)
    assert client.sent == []


def test_sessionless_write_is_not_retried_after_unknown_outcome() -> None:
    client = ClientHarness()
    client.start("leader_transfer")
    client.reject(client.take("leader_transfer"), Code.TIMEOUT, "unknown")
    assert isinstance(client.error, Uncertain)
    client.wait(60 * SECOND)
    assert client.sent == []


def test_read_is_retried_and_never_uncertain() -> None:
    client = ClientHarness()
    client.start("get")
    client.wait(60 * SECOND)
    assert len(client.sent) >= 2
    assert isinstance(client.error, Unavailable)


# -- Sessions --------------------------------------------------------------------------------------
def test_session_lost_on_first_attempt_retries_in_new_session() -> None:
    """A session can expire unnoticed, because the client's clock stops during a system suspend."""
    client = ClientHarness()
    client.reject(client.put(), Code.SESSION_LOST)
    client.open_session(session=8)
    retry = client.take("put")
    assert retry.sequence_numbers == (8, 1, 1)
    client.respond(retry)
    assert_succeeded(client)


def test_write_fails_after_losing_five_sessions() -> None:
    client = ClientHarness()
    sent = client.put()
    for session in range(8, 12):
        client.reject(sent, Code.SESSION_LOST)
        client.open_session(session)
        sent = client.take("put")
    client.reject(sent, Code.SESSION_LOST)
    assert (client.error.code, client.error.applied) == (Code.SESSION_LOST, "no")
    assert client.sent == []


def test_write_that_gets_no_session_in_time_is_definitely_not_applied() -> None:
    client = ClientHarness()
    client.reject(client.put(), Code.SESSION_LOST)
    client.wait(60 * SECOND)
    assert client.error.applied == "no"


def test_sessions_full_is_not_retried() -> None:
    """Each attempt would cost a log entry, and only an operator can fix the cause."""
    client = ClientHarness()
    client.start("put")
    client.reject(client.take("open_session"), Code.TOO_MANY_SESSIONS)
    assert (client.error.code, client.sent) == (Code.TOO_MANY_SESSIONS, [])


def test_write_is_not_applied_even_if_its_session_may_have_been_opened() -> None:
    """A lost attempt makes `open_session` uncertain, but the waiting write was never sent."""
    client = ClientHarness()
    client.start("put")
    client.disconnect(client.take("open_session").endpoint)
    client.wait(500 * MS)
    client.reject(client.take("open_session"), Code.TOO_MANY_SESSIONS)
    assert (client.error.code, client.error.applied) == (Code.TOO_MANY_SESSIONS, "no")
    assert client.sent == []


def test_out_of_space_error_is_reported_after_five_attempts() -> None:
    code = Code.DISK_LOW
    client = ClientHarness()
    client.reject(client.put(), code)
    for _ in range(4):
        client.wait(500 * MS)
        client.reject(client.take("put"), code)
    assert (client.error.code, client.error.applied, client.sent) == (code, "no", [])


def test_attempts_during_an_election_do_not_count_towards_those_five() -> None:
    client = ClientHarness()
    client.reject(client.put(), Code.NO_LEADER)
    for code in [Code.NO_LEADER] * 4 + [Code.DISK_LOW]:
        client.wait(500 * MS)
        client.reject(client.take("put"), code)
    client.wait(500 * MS)
    assert client.take("put")


def test_write_leaves_a_node_whose_disk_is_full() -> None:
    client = ClientHarness()
    sent = client.put()
    for _ in range(2):  # The attempts on the other nodes time out, as during a slow election.
        client.wait(1_600 * MS)
        sent = client.take("put")
    client.reject(sent, Code.DISK_LOW)
    client.wait(500 * MS)
    assert client.take("put").endpoint != sent.endpoint


def test_session_lost_on_retry_is_uncertain() -> None:
    client = ClientHarness()
    client.put()
    client.wait(1_600 * MS)
    client.reject(client.take("put"), Code.SESSION_LOST)
    assert isinstance(client.error, Uncertain)
    assert client.error.code is Code.SESSION_LOST


def test_writes_of_a_lost_session_hold_no_others_back() -> None:
    client = ClientHarness()
    client.put()
    client.wait(1_600 * MS)
    barrier = client.retries.barrier
    assert client.retries.barrier_wait_us(barrier) > 0
    client.reject(client.take("put"), Code.SESSION_LOST)
    assert client.retries.barrier_wait_us(barrier) == 0
    client.put()  # The new session uses the same sequence number.
    assert client.retries.barrier_wait_us(barrier) == 0


def test_possibly_applied_write_never_moves_to_new_session() -> None:
    """Of two in-flight writes, only the one that is definitely rejected changes its session."""
    client = ClientHarness()
    rejected_put = client.put()
    pending_put = client.put()
    client.reject(rejected_put, Code.SESSION_LOST)
    client.open_session(session=8)
    assert client.take("put").sequence_numbers == (8, 1, 1)
    client.wait(1_600 * MS)
    retries = [op for op in client.sent if op.name == "put"]
    assert {op.sequence_numbers[:2] for op in retries} == {pending_put.sequence_numbers[:2], (8, 1)}
    client.reject(
        next(op for op in retries if op.sequence_numbers[:2] == pending_put.sequence_numbers[:2]),
        Code.SESSION_LOST,
    )
    assert isinstance(client.error, Uncertain)


def test_response_from_old_session_does_not_affect_new_session() -> None:
    client = ClientHarness()
    rejected_put = client.put()
    delayed_put = client.put()
    client.reject(rejected_put, Code.SESSION_LOST)
    client.open_session(session=8)
    assert [client.take("put").sequence_numbers, client.put().sequence_numbers] == [
        (8, 1, 1),
        (8, 2, 1),
    ]
    client.respond(delayed_put)
    assert client.put().sequence_numbers == (8, 3, 1)


def test_idle_session_is_replaced_after_half_its_ttl() -> None:
    client = ClientHarness()
    client.respond(client.put())
    client.wait(299 * SECOND)
    client.start("put")
    client.respond(client.take("put"))
    client.wait(301 * SECOND)
    client.start("put")
    assert client.take().name == "open_session"


def test_writes_that_time_out_waiting_for_session_are_unavailable() -> None:
    client = ClientHarness()
    client.start("put")
    client.start("put")
    client.wait(60 * SECOND)
    assert len(client.outcomes) == 2
    assert {type(error) for _result, error in client.outcomes} == {Unavailable}


# -- Node selection --------------------------------------------------------------------------------
def test_leader_hint_redirects_writes() -> None:
    client = ClientHarness()
    client.reject(client.put(), Code.NOT_LEADER, leader="n2")
    client.wait(600 * MS)
    assert NODES[client.take("put").endpoint] == "n2"
    for _ in range(3):
        sent = client.put()
        assert NODES[sent.endpoint] == "n2"
        client.respond(sent)


def _client_with_leader_n2() -> ClientHarness:
    client = ClientHarness()
    client.retries.nodes.leader = "n2"
    return client


@pytest.mark.parametrize(
    ("op", "endpoints"),
    [
        (ops.List(), {1}),
        (ops.ReadTxn(b""), {1}),
        (ops.Watch(revision=1), {1}),
        (ops.List(serializable=True), {0, 1, 2}),
        (ops.ReadTxn(b"", serializable=True), {0, 1, 2}),
    ],
)
def test_lone_reads_go_to_the_leader_unless_serializable(
    op: ops.Operation, endpoints: set[int]
) -> None:
    client = _client_with_leader_n2()
    for _ in range(3):
        client.retries.start(op.to_wire(), lambda *_: None, SECOND)
        client.flush()
    assert {sent.endpoint for sent in client.sent} == endpoints


def test_watch_leaves_a_busy_leader() -> None:
    client = _client_with_leader_n2()
    client.start("watch")
    client.reject(client.take(), Code.BUSY, leader="n2")
    client.wait(SECOND)
    assert client.take("watch").endpoint != 1


def test_watches_are_spread_for_a_while_after_the_leader_was_busy() -> None:
    client = _client_with_leader_n2()

    def route(name: str) -> set[int]:
        endpoints = set()
        for _ in NODES:
            client.start(name)
            sent = client.take(name)
            client.respond(sent)
            endpoints.add(sent.endpoint)
        return endpoints

    client.start("watch")
    client.reject(client.take(), Code.BUSY, leader="n2")
    assert route("watch") == {0, 1, 2}
    assert route("list") == {1}
    client.wait(SECOND)
    client.respond(client.take("watch"))
    client.wait(600 * SECOND)
    assert route("watch") == {1}


def test_backup_stays_on_one_follower_until_it_fails() -> None:
    client = _client_with_leader_n2()

    def read_part() -> int:
        client.start("snapshot")
        sent = client.take("snapshot")
        client.respond(sent)
        return sent.endpoint

    (first,) = {read_part() for _ in NODES}
    client.retries.nodes.endpoints[first].connected = False
    second = read_part()
    assert {NODES[first], NODES[second]} == {"n1", "n3"}
    client.retries.nodes.endpoints[first].connected = True
    assert {read_part() for _ in NODES} == {second}


@pytest.mark.parametrize("op", ["snapshot", "get"])
@pytest.mark.parametrize("code", [Code.BOOTSTRAPPING, Code.NOT_READY, Code.NO_LEADER, Code.BUSY])
@pytest.mark.parametrize("other_reads", range(3))
def test_retries_try_every_node_before_repeating_one(op: str, code: Code, other_reads: int) -> None:
    """Neither the preference for followers nor the turns of other calls may hide a healthy node."""
    client = _client_with_leader_n2()
    client.start(op)
    tried = []
    for _ in 2 * NODES:
        sent = client.take(op)
        tried.append(NODES[sent.endpoint])
        client.reject(sent, code)
        for _ in range(other_reads):
            client.start("get")
            client.respond(client.take("get"))
        client.wait(500 * MS)
    assert set(tried[: len(NODES)]) == set(tried[len(NODES) :]) == set(NODES)


def test_reads_are_spread_over_the_nodes() -> None:
    client = ClientHarness()
    for _ in range(6):
        client.start("get")
    assert sorted(op.endpoint for op in client.sent) == [0, 0, 1, 1, 2, 2]


@pytest.mark.parametrize(("is_serializable", "nodes"), [(False, {"n2"}), (True, set(NODES))])
def test_only_a_linearizable_get_prefers_the_leader(is_serializable: bool, nodes: set[str]) -> None:
    client = ClientHarness()
    client.retries.nodes.leader = "n2"
    for _ in range(6):
        client.retries.start(("get", b"k", is_serializable), lambda *_: None, 5 * SECOND)
        client.flush()
    assert {NODES[sent.endpoint] for sent in client.sent} == nodes


def test_reads_avoid_unresponsive_leader() -> None:
    client = ClientHarness()
    client.retries.nodes.leader = "n2"
    client.start("get")
    assert NODES[client.take("get").endpoint] == "n2"
    client.wait(2 * SECOND)
    client.respond(client.take("get"), None)
    for _ in range(3):
        client.start("get")
    assert {NODES[sent.endpoint] for sent in client.sent} == set(NODES) - {"n2"}


def test_writes_avoid_a_leader_for_a_while_after_it_timed_out() -> None:
    client = ClientHarness()
    client.leader = "n2"
    client.retries.nodes.leader = "n2"
    assert NODES[client.put().endpoint] == "n2"
    client.wait(2 * SECOND)
    client.respond(client.take("put"))
    # The other nodes still report n2 as the leader.
    client.retries.nodes.leader = "n2"
    for _ in NODES:
        sent = client.put()
        assert NODES[sent.endpoint] != "n2"
        client.respond(sent)
    client.wait(6 * SECOND)
    assert NODES[client.put().endpoint] == "n2"


def test_pinned_request_never_fails_over() -> None:
    client = ClientHarness()
    client.disconnect(1)
    # `only` pins the call to one endpoint.
    client.start("status", only=1)
    assert client.sent == []
    client.connect(1)
    assert client.take("status").endpoint == 1
    client.wait(2 * SECOND)
    assert {op.endpoint for op in client.sent} == {1}


def test_new_connection_requests_member_list() -> None:
    # With `silent`, the harness does not respond to `members` requests by itself.
    client = ClientHarness(nodes=2, silent=True)
    assert [(op.name, op.endpoint) for op in client.sent] == [("members", 0), ("members", 1)]
    members = [{"name": n, "client_address": f"{n}:3000"} for n in NODES]
    client.respond(
        client.take("members"), {"node": "n1", "leader": "n2", "term": 1, "members": members}
    )
    assert client.retries.nodes.leader == "n2"
    assert client.retries.discovered_addresses == ["n1:3000", "n2:3000", "n3:3000"]
    client.respond(
        client.take("members"), {"node": "n2", "leader": "n2", "term": 1, "members": members}
    )
    assert [client.put().endpoint for _ in range(4)] == [1] * 4


def test_node_name_is_rediscovered_after_reconnect() -> None:
    client = ClientHarness(nodes=1, silent=True)
    client.respond(client.take("members"), {"node": "n1", "leader": "", "term": 1, "members": ()})
    client.respond(client.put())
    client.disconnect(0)
    client.connect(0)
    request = client.take("members")
    client.respond(client.put())
    client.respond(request, {"node": "n9", "leader": "", "term": 1, "members": ()})
    client.respond(client.put())
    assert [response and response.node for response, _error in client.outcomes] == ["n1", "", "n9"]


def test_member_list_refresh_prefers_node_with_unknown_name() -> None:
    client = ClientHarness(silent=True)
    for _ in range(3):
        request = client.take("members")
        if request.endpoint != 1:
            fields = {"node": NODES[request.endpoint], "leader": "", "term": 1, "members": ()}
            client.respond(request, fields)
    for _ in range(5):
        client.wait(6 * SECOND)
        client.sent.clear()
        client.start("get")
        assert {op.endpoint for op in client.sent if op.name == "members"} == {1}


def test_active_client_refreshes_leader_periodically() -> None:
    client = ClientHarness()
    client.leader = "n3"
    assert client.retries.nodes.leader == ""
    client.respond(client.put())
    client.wait(6 * SECOND)
    client.respond(client.put())
    assert client.retries.nodes.leader == "n3"


# -- Certificates ----------------------------------------------------------------------------------
def test_each_connection_carries_nothing_until_the_server_is_verified() -> None:
    client = ClientHarness(nodes=1, certificate=b"text", silent=True)
    client.start("get")
    assert [sent.op for sent in client.sent] == [("authenticate", b"text")]
    client.authenticate()
    client.take("members")
    client.take("get")
    client.disconnect(0)
    client.connect(0)
    client.authenticate(b"expired")
    assert (client.error.code, client.sent) == (Code.CERTIFICATE_EXPIRED, [])


@pytest.mark.parametrize("state", ["unverified", "expired", "disconnected"])
def test_unverified_server_cannot_answer_for_another_node(state: str) -> None:
    client = ClientHarness(nodes=2, certificate=b"text")
    impostor = 1 - client.authenticate().endpoint
    request = client.take("authenticate")
    if state == "expired":
        client.respond(request, {"server_certificate": b"expired"})
    elif state == "disconnected":
        client.disconnect(impostor)
    client.start("get")
    client.send_replies(impostor, build_reply(client.take("get"), None))
    assert client.outcomes == []


def test_unanswered_authentication_is_repeated_and_a_late_reply_counts() -> None:
    client = ClientHarness(nodes=1, certificate=b"text")
    client.start("get")
    client.wait(SECOND)
    client.authenticate()
    assert [sent.name for sent in client.sent] == ["authenticate", "get"]


def test_denied_call_waits_for_a_node_that_is_still_connecting() -> None:
    client = ClientHarness(nodes=1, certificate=b"text")
    other = client.retries.add_endpoint("n2:3000")
    client.start("get")
    client.authenticate(b"expired")
    assert client.outcomes == []
    client.disconnect(other)
    assert client.error.code is Code.CERTIFICATE_EXPIRED


def test_reloaded_certificate_is_presented_to_all_nodes_without_a_call() -> None:
    client = ClientHarness(nodes=2, certificate=b"old")
    client.authenticate()
    client.authenticate()
    client.renewed_certificate = b"new"
    client.retries.reload_certificate()
    client.flush()
    assert [sent.op for sent in client.sent] == [("authenticate", b"new")] * 2


def test_certificate_is_presented_again_on_demand() -> None:
    client = ClientHarness(nodes=1, certificate=b"text")
    client.start("put")
    client.authenticate()
    client.open_session()
    client.reject(client.take("put"), Code.CERTIFICATE_REQUIRED)
    client.authenticate()
    retry = client.take("put")
    assert retry.sequence_numbers == (7, 1, 1)
    client.respond(retry)
    assert_succeeded(client)


def test_call_fails_if_node_keeps_demanding_certificate() -> None:
    client = ClientHarness(nodes=1, certificate=b"text")
    client.start("get")
    for _ in range(50):
        while client.sent:
            if client.sent[0].name == "authenticate":
                client.authenticate()
            else:
                client.reject(client.take("get"), Code.CERTIFICATE_REQUIRED)
        client.wait(600 * MS)
    assert isinstance(client.error, Denied)


@pytest.mark.parametrize("calls", [1, 2, 3, 8])
def test_expired_certificate_fails_all_in_flight_calls(calls: int) -> None:
    """The node replies in order, and the client may send after each reply."""
    client = ClientHarness(nodes=1, certificate=b"text")
    client.authenticate()
    for _ in range(calls):
        client.start("get")
    auth_count = 0
    while client.sent:
        sent = client.take()
        is_auth = sent.name == "authenticate"
        auth_count += is_auth
        client.reject(sent, Code.CERTIFICATE_EXPIRED if is_auth else Code.CERTIFICATE_REQUIRED)
    codes = [error and error.code for _result, error in client.outcomes]
    assert (codes, auth_count) == ([Code.CERTIFICATE_EXPIRED] * calls, 1)


@pytest.mark.ci
@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("seed", range(20))
def test_expired_certificate_fails_continuous_calls_without_delay(nodes: int, seed: int) -> None:
    """Each node replies in order, but new calls and the nodes' replies interleave randomly."""
    client = ClientHarness(nodes, certificate=b"text")
    rng = Random(seed)
    while client.sent:
        client.authenticate()
    client.respond(client.put())
    client.outcomes.clear()
    call_count = 0
    while call_count < 100 or client.sent:
        if call_count < 100 and (not client.sent or rng.random() < 0.3):
            client.start(rng.choice(("get", "put")))
            call_count += 1
            continue
        endpoint = rng.choice(client.sent).endpoint
        sent = next(op for op in client.sent if op.endpoint == endpoint)
        client.sent.remove(sent)
        is_auth = sent.name == "authenticate"
        client.reject(sent, Code.CERTIFICATE_EXPIRED if is_auth else Code.CERTIFICATE_REQUIRED)
    errors = [error and (error.code, error.applied) for _result, error in client.outcomes]
    assert errors == [(Code.CERTIFICATE_EXPIRED, "no")] * call_count


@pytest.mark.ci
@pytest.mark.parametrize("nodes", [1, 2, 3])
@pytest.mark.parametrize("fix", ["the files are renewed", "the nodes' clocks are set"])
def test_calls_succeed_again_once_the_certificate_is_valid(nodes: int, fix: str) -> None:
    """Busy nodes reply in any order, and sometimes reject an `authenticate` with BUSY."""
    for seed in range(50):
        client = ClientHarness(nodes, certificate=b"old")
        rng = Random(seed)
        while client.sent:
            client.authenticate()
        client.respond(client.put())
        assert call_busy_nodes(client, rng, valid_certificate=b"") == {Code.CERTIFICATE_EXPIRED}, (
            seed
        )
        if fix == "the files are renewed":
            valid_certificate = b"new"
            client.renewed_certificate = valid_certificate
        else:
            valid_certificate = b"old"
            client.wait(SECOND)
        assert call_busy_nodes(client, rng, valid_certificate) == {None}, seed


def call_busy_nodes(
    client: ClientHarness, rng: Random, valid_certificate: bytes
) -> set[Code | None]:
    """Make five calls to nodes that accept only one certificate, and return the error codes."""
    client.outcomes.clear()
    for _ in range(5):
        client.start(rng.choice(("get", "put")), timeout_us=60 * SECOND)
    authenticated_endpoints = set()
    while client.sent or len(client.outcomes) < 5:
        if not client.sent:
            client.wait(10 * MS)
            continue
        sent = client.sent.pop(rng.randrange(len(client.sent)))
        if sent.name != "authenticate" and sent.endpoint in authenticated_endpoints:
            client.respond(sent)
        elif sent.name != "authenticate":
            client.reject(sent, Code.CERTIFICATE_REQUIRED)
        elif rng.random() < 0.2:
            client.reject(sent, Code.BUSY)
        elif sent.op == ("authenticate", valid_certificate):
            authenticated_endpoints.add(sent.endpoint)
            client.respond(sent, {})
        else:
            client.reject(sent, Code.CERTIFICATE_EXPIRED)
    return {error and error.code for _result, error in client.outcomes}


@pytest.mark.parametrize("code", [Code.CERTIFICATE_EXPIRED, Code.DENIED])
def test_rejected_certificate_is_presented_once_per_second(code: Code) -> None:
    client = ClientHarness(nodes=1, certificate=b"text")
    auth_count = 0
    for _ in range(30):
        client.start("get")
        while client.sent:
            sent = client.take()
            auth_count += sent.name == "authenticate"
            reports_cause = sent.name == "authenticate" or code is Code.DENIED
            client.reject(sent, code if reports_cause else Code.CERTIFICATE_REQUIRED)
        assert client.error.code is code
        client.wait(100 * MS)
    assert auth_count == 3


@pytest.mark.parametrize("calls", [1, 2, 8])
@pytest.mark.parametrize("forget_count", range(8))
def test_calls_succeed_however_often_a_node_forgets_the_certificate(
    calls: int, forget_count: int
) -> None:
    client = ClientHarness(nodes=1, certificate=b"text")
    client.authenticate()
    for _ in range(calls):
        client.start("get")
    auth_count = 0
    while len(client.outcomes) < calls:
        if not client.sent:
            client.wait(10 * MS)
        elif (sent := client.take()).name == "authenticate":
            auth_count += 1
            client.respond(sent, {})
        elif auth_count <= forget_count:
            client.reject(sent, Code.CERTIFICATE_REQUIRED)
        else:
            client.respond(sent, None)
    assert [error for _result, error in client.outcomes] == [None] * calls
    assert auth_count == forget_count + 1


def test_rejected_certificate_fails_calls_sent_with_it() -> None:
    client = ClientHarness(nodes=1, certificate=b"text")
    client.start("get")
    client.reject(client.take("authenticate"), Code.CERTIFICATE_EXPIRED)
    assert isinstance(client.error, Denied)
    assert client.error.code is Code.CERTIFICATE_EXPIRED


def test_write_without_response_stays_uncertain_if_retry_is_denied() -> None:
    client = ClientHarness(nodes=1, certificate=b"text")
    client.authenticate()
    client.put()
    client.disconnect(0)
    client.connect(0)
    client.reject(client.take("authenticate"), Code.DENIED)
    assert (type(client.error), client.error.code) == (Uncertain, Code.DENIED)


@pytest.mark.parametrize("code", [Code.CERTIFICATE_EXPIRED, Code.STOPPING])
def test_calls_avoid_a_node_that_rejects_authentication(code: Code) -> None:
    """That node's clock may be wrong."""
    client = ClientHarness(nodes=2, certificate=b"text")
    client.start("get")
    client.reject(client.take("authenticate"), code)
    healthy = client.authenticate().endpoint
    for _ in range(3):
        client.start("get")
    assert [(sent.name, sent.endpoint) for sent in client.sent] == [("get", healthy)] * 4


def test_certificate_expiry_does_not_fail_earlier_calls() -> None:
    client = ClientHarness(nodes=1, certificate=b"text")
    client.authenticate()
    earlier_put = client.put()
    client.start("get")
    client.reject(client.take("get"), Code.CERTIFICATE_REQUIRED)
    client.reject(client.take("authenticate"), Code.CERTIFICATE_EXPIRED)
    assert [type(error) for _result, error in client.outcomes] == [Denied]
    client.respond(earlier_put)
    assert len(client.outcomes) == 2


def test_renewed_certificate_is_loaded_after_rejection() -> None:
    client = ClientHarness(nodes=1, certificate=b"old")
    client.start("get")
    client.renewed_certificate = b"new"
    client.reject(client.take("authenticate"), Code.CERTIFICATE_EXPIRED)
    assert client.authenticate().op == ("authenticate", b"new")
    client.respond(client.take("get"), None)
    assert_succeeded(client)


def test_all_denied_calls_are_retried_with_renewed_certificate() -> None:
    client = ClientHarness(nodes=1, certificate=b"old")
    client.authenticate()
    client.start("get")
    client.start("status")
    sent = [client.take("get"), client.take("status")]
    client.renewed_certificate = b"new"
    for op in sent:
        client.reject(op, Code.DENIED)
    assert client.authenticate().op == ("authenticate", b"new")
    client.respond(client.take("get"), None)
    client.reject(client.take("status"), Code.DENIED)
    assert [type(error) for _result, error in client.outcomes] == [type(None), Denied]


def test_write_denied_with_unknown_outcome_stays_uncertain() -> None:
    client = ClientHarness(nodes=1, certificate=b"old")
    client.authenticate()
    sent = client.put()
    client.renewed_certificate = b"new"
    client.reject(sent, Code.DENIED, "unknown")
    client.authenticate()
    client.reject(client.take("put"), Code.SESSION_LOST)
    assert (client.error.applied, client.sent) == ("unknown", [])


# -- Unknown errors and unavailable leaders --------------------------------------------------------
def test_unknown_error_code_is_handled_by_its_retry_field() -> None:
    client = ClientHarness()
    sent = client.put()
    unknown_error = build_error(Code.BUSY) | {"code": "novel", "retry": "later"}
    client.send_replies(sent.endpoint, (sent.message.id, 0, (unknown_error,), 1, ()))
    client.wait(1 * SECOND)
    retry = client.take("put")
    assert retry.sequence_numbers == sent.sequence_numbers
    client.send_replies(
        retry.endpoint, (retry.message.id, 0, (unknown_error | {"retry": "never"},), 1, ())
    )
    assert (client.error.name, client.error.applied) == ("novel", "no")
    assert client.sent == []


def test_malformed_error_is_uncertain() -> None:
    client = ClientHarness()
    sent = client.put()
    error: dict[str, Any] = {"code": [7], "applied": {}, "retry": None}
    client.send_replies(sent.endpoint, (sent.message.id, 0, (error,), 1, ()))
    assert isinstance(client.error, Uncertain)


def test_retry_avoids_stopping_leader() -> None:
    client = ClientHarness()
    sent = client.put()
    client.reject(sent, Code.STOPPING, leader=NODES[sent.endpoint])
    client.wait(1 * SECOND)
    assert client.take("put").endpoint != sent.endpoint


@pytest.mark.parametrize("code", [Code.NOT_READY, Code.BOOTSTRAPPING, Code.NO_LEADER])
def test_restarted_leader_is_no_longer_preferred(code: Code) -> None:
    client = ClientHarness()
    client.retries.nodes.leader = NODES[1]
    first = client.put()
    assert first.endpoint == 1
    client.reject(first, code)
    assert len({client.put().endpoint for _ in NODES}) > 1


# -- Aborted and cancelled calls -------------------------------------------------------------------
def test_fail_all_reports_whether_each_call_may_have_been_applied() -> None:
    client = ClientHarness()
    client.put()
    client.start("get")
    client.take("get")
    # This write is definitely rejected, and waits for its next attempt.
    client.reject(client.put(), Code.NO_LEADER)
    client.outcomes.clear()
    client.retries.fail_all("closed", permanent=True)
    errors = [error for _result, error in client.outcomes]
    assert [type(error) for error in errors] == [Uncertain, Rejected, Rejected]
    assert {(e.code, e.retry) for e in errors if e is not None} == {(Code.CONNECTION_LOST, "never")}
    client.wait(60 * SECOND)
    assert (len(client.outcomes), client.retries.wake_us) == (3, None)


def test_engine_is_reusable_after_fail_all() -> None:
    client = ClientHarness()
    client.put()
    client.retries.fail_all("the event loop has ended")
    assert client.put().sequence_numbers == (7, 2, 2)
    assert len(client.outcomes) == 1


def test_fail_all_drops_write_waiting_for_session() -> None:
    client = ClientHarness()
    call = client.start("put")
    client.retries.fail_all("interrupted")
    assert isinstance(client.error, Unavailable)
    # A caller that was interrupted may not know that the call has started, and begin it again.
    client.retries.begin(call)
    client.open_session()
    assert (client.sent, len(client.outcomes)) == ([], 1)


def test_fail_all_repeats_interrupted_callback() -> None:
    """Ctrl-C arrives just before the application receives the result."""
    client = ClientHarness()
    errors: list[RequestError | None] = []

    def interrupt(_result: CallResult | None, error: RequestError | None) -> None:
        errors.append(error)
        if len(errors) == 1:
            raise KeyboardInterrupt

    client.retries.start(("get", b"k"), interrupt, 5 * SECOND)
    client.flush()
    with pytest.raises(KeyboardInterrupt):
        client.respond(client.take("get"), None)
    client.retries.fail_all("interrupted")
    assert [type(error) for error in errors] == [type(None), Unavailable]


def test_write_times_out_after_earlier_queued_write_was_cancelled() -> None:
    client = ClientHarness()
    client.retries.cancel(client.start("put"))
    client.start("put")
    client.open_session()
    client.wait(60 * SECOND)
    assert isinstance(client.error, Uncertain)


def test_cancelled_call_is_not_retried_and_releases_its_sequence_number() -> None:
    client = ClientHarness()
    pending_put = client.put()
    call = client.start("put")
    client.take("put")
    client.retries.cancel(call)
    client.respond(pending_put)
    assert client.put().sequence_numbers == (7, 3, 3)
    client.defer_flush = True
    client.retries.cancel(client.start("put"))
    client.flush()
    client.wait(1_600 * MS)
    assert {op.sequence_numbers[1] for op in client.sent} == {3}
    assert len(client.outcomes) == 1


def test_certificate_is_presented_again_after_many_unrelated_retries() -> None:
    client = ClientHarness(nodes=1, certificate=b"text")
    client.authenticate()
    client.start("get")
    for _ in range(6):
        client.reject(client.take("get"), Code.NO_LEADER)
        client.wait(500 * MS)
    client.reject(client.take("get"), Code.CERTIFICATE_REQUIRED)
    client.authenticate()
    assert [op.name for op in client.sent] == ["get"]


def test_write_times_out_after_session_for_cancelled_write_failed_to_open() -> None:
    client = ClientHarness(nodes=1)
    client.retries.cancel(client.start("put"))
    open_request = client.take("open_session")
    client.start("get")
    client.respond(client.take("get"), None)
    client.reject(open_request, Code.TOO_MANY_SESSIONS)
    client.start("put")
    client.wait(6 * SECOND)
    assert len(client.outcomes) == 2
