"""How the client batches calls into messages, and how it completes and retries a batch.

`sequence_numbers` is the triple (session id, the write's sequence number, lowest pending sequence
number). The session id is 7.

The harness plays the nodes: `client.sent` lists the operations that they have received, and `take`
removes the oldest.
"""

from collections import Counter
from random import Random
from typing import Any

import pytest

from dkv._errors import (
    Code,
    Compacted,
    ConditionFailed,
    Denied,
    Invalid,
    Unavailable,
    Uncertain,
)
from dkv._limits import KIB, MS, SECOND, SEQUENCE_WINDOW
from dkv.client._engine.grouping import MAX_GROUP_CALLS
from tests.support.client.client_harness import (
    ClientHarness,
    SentOperation,
    build_error,
    build_reply,
)


def create_client(nodes: int = 3, **options: Any) -> ClientHarness:
    """Return a client that has opened its session with one write, with its records cleared."""
    client = ClientHarness(nodes, **options)
    client.respond(client.put())
    client.outcomes.clear()
    client.messages.clear()
    return client


def message_sizes(client: ClientHarness) -> list[int]:
    """Return the number of operations in each message sent so far."""
    return [len(message.ops) for _endpoint, message in client.messages]


def error_types(client: ClientHarness) -> list[type | None]:
    """Return the error type of each completed call, or None for a call that succeeded."""
    return [type(error) if error else None for _result, error in client.outcomes]


# -- Batching --------------------------------------------------------------------------------------
def test_calls_started_together_share_a_message() -> None:
    client = create_client()
    sent = client.start_together("put", "put", "put")
    assert message_sizes(client) == [3]
    assert [request.sequence_numbers for request in sent] == [(7, 2, 2), (7, 3, 2), (7, 4, 2)]


def test_deletes_and_puts_use_separate_messages() -> None:
    """A node that is low on disk space rejects puts, but must still accept deletes."""
    client = create_client()
    client.start_together("put", "delete", "put", "delete_range")
    names = [[op[0] for op in message.ops] for _endpoint, message in client.messages]
    assert names == [["put", "put"], ["delete", "delete_range"]]


def test_message_is_limited_to_256_operations_and_about_64_kib() -> None:
    client = create_client(nodes=1)
    client.start_together(*["get"] * 600)
    assert message_sizes(client) == [256, 256, 88] == [MAX_GROUP_CALLS, MAX_GROUP_CALLS, 88]
    client.messages.clear()
    client.defer_flush = True
    for kib in (30, 30, 30, 200, 1):
        client.start("put", value=bytes(kib * KIB))
    client.flush()
    assert message_sizes(client) == [3, 1, 1]


def test_privileged_operations_are_sent_alone() -> None:
    """A permission error would reject the other operations in the message too."""
    client = create_client(nodes=1)
    sent = client.start_together("put", "compact", "put", "get", "status", "hash")
    names = [[op[0] for op in message.ops] for _endpoint, message in client.messages]
    assert names == [["put", "put"], ["compact"], ["get", "hash"], ["status"]]
    assert {request.sequence_numbers[:2] for request in sent if request.name == "compact"} == {
        (7, 4)
    }


def test_writes_waiting_for_session_are_batched() -> None:
    client = ClientHarness()
    client.start_together("put", "put")
    client.start("put")
    client.open_session()
    assert message_sizes(client) == [1, 3]


def test_write_waiting_for_session_times_out_at_its_own_deadline() -> None:
    client = ClientHarness()
    client.start("put")
    client.start("put", timeout_us=200 * MS)
    client.wait(210 * MS)
    assert error_types(client) == [Unavailable]
    client.open_session()
    assert message_sizes(client) == [1, 1]


def test_write_outlives_the_session_request_of_a_write_with_a_shorter_timeout() -> None:
    client = ClientHarness()
    client.start("put", timeout_us=200 * MS)
    client.take("open_session")
    client.start("put")
    client.wait(600 * MS)
    assert error_types(client) == [Unavailable]
    client.open_session()
    client.respond(client.take("put"))
    assert client.outcomes[1][1] is None


def test_short_timeout_leaves_time_to_retry_opening_a_session() -> None:
    client = ClientHarness()
    client.start("put", timeout_us=40 * MS)
    client.reject(client.take("open_session"), Code.NOT_LEADER)
    client.wait(10 * MS)
    client.open_session()
    client.respond(client.take("put"))
    assert client.outcomes[0][1] is None


def test_messages_do_not_exceed_the_session_window() -> None:
    client = create_client(nodes=1)
    sent = client.start_together(*["put"] * (SEQUENCE_WINDOW + 10))
    assert len(sent) == SEQUENCE_WINDOW
    client.sent.clear()
    client.respond(sent[256], *[1] * 256)
    assert client.sent == []
    client.respond(sent[0], *[1] * 256)
    assert message_sizes(client)[-1] == 10
    assert client.take().sequence_numbers == (7, SEQUENCE_WINDOW + 2, 2 + 2 * 256)


def test_message_blocked_by_session_window_is_not_overtaken() -> None:
    client = create_client(nodes=1)
    sent = client.start_together(*["put"] * (SEQUENCE_WINDOW - 24))
    assert client.start_together(*["put"] * 30, "compact") == []
    client.respond(sent[0], *[1] * 256)
    assert message_sizes(client)[-2:] == [30, 1]


def test_writes_go_to_leader_and_reads_are_load_balanced() -> None:
    client = ClientHarness()
    client.leader = "n2"
    client.wait(6 * SECOND)
    client.respond(client.put())
    client.messages.clear()
    sent = client.start_together(*["put", "get"] * 48)
    assert {request.endpoint for request in sent if request.name == "put"} == {1}
    assert Counter(request.endpoint for request in sent if request.name == "get") == {
        0: 16,
        1: 16,
        2: 16,
    }
    assert sorted(message_sizes(client)) == [16, 16, 16, 48]


# -- Responses -------------------------------------------------------------------------------------
def test_each_call_of_a_message_has_its_own_result_or_error() -> None:
    client = create_client(nodes=1)
    first, _second, _third = client.start_together("put", "put", "put")
    (get,) = client.start_together("get")
    replies = build_reply(get, None), build_reply(first, 5, Code.CONDITION_FAILED, 6)
    client.send_replies(0, *replies)
    results = [response and response.result for response, _error in client.outcomes]
    assert (results, error_types(client)) == (
        [None, 5, None, 6],
        [None, None, ConditionFailed, None],
    )
    client.send_replies(0, *replies)
    client.wait(60 * SECOND)
    assert len(client.outcomes) == 4


def test_only_reads_without_response_are_retried() -> None:
    client = create_client()
    first, second, third, _fourth = client.start_together("get", "get", "get", "get")
    client.respond(third, None)
    client.respond(first, None)
    client.sent.clear()
    client.wait(1_600 * MS)
    retry = [client.take("get"), client.take("get")]
    assert (client.sent, message_sizes(client)) == ([], [4, 2])
    assert retry[0].endpoint != second.endpoint
    # A late response to the first attempt is still valid.
    client.respond(second, None)
    client.respond(retry[1], None)
    assert len(client.outcomes) == 4
    client.wait(60 * SECOND)
    assert client.sent == []


def test_rejected_read_is_retried_after_rest_of_message_completes() -> None:
    client = create_client()
    first, _second, third = client.start_together("get", "get", "get")
    client.respond(first, Code.NO_LEADER, Code.COMPACTED)
    assert error_types(client) == [Compacted]
    client.sent.clear()
    client.wait(600 * MS)
    assert client.sent == []
    client.respond(third, None)
    client.wait(600 * MS)
    client.respond(client.take("get"), None)
    assert (error_types(client), client.sent) == ([Compacted, None, None], [])


# -- Retries ---------------------------------------------------------------------------------------
def test_write_message_is_retried_unchanged() -> None:
    client = create_client()
    sent = client.start_together("put", "put", "put")
    client.sent.clear()
    client.wait(1_600 * MS)
    retry = client.sent[0]
    assert retry.message.id != sent[0].message.id
    assert retry.sequence_numbers == sent[0].sequence_numbers
    assert retry.message.ops == sent[0].message.ops
    assert retry.endpoint != sent[0].endpoint
    # A late response to the first attempt is still valid.
    client.respond(sent[0], 1, 0, 1)
    client.respond(retry, 1, 0, 1)
    assert error_types(client) == [None] * 3


def test_disconnect_retries_every_in_flight_message() -> None:
    client = create_client(nodes=2)
    client.retries.disconnected(1, "gone")
    sent = client.start_together("put", "put")
    client.start("put")
    client.connect(1)
    client.disconnect(sent[0].endpoint)
    assert message_sizes(client) == [2, 1, 2, 1]


def test_message_is_sent_later_if_send_queue_is_full() -> None:
    client = create_client()
    client.full = True  # The socket's send queue is full.
    assert client.start_together("put", "put") == []
    client.full = False
    client.wait(100 * MS)
    assert message_sizes(client) == [2]


def test_duplicate_rejection_is_ignored() -> None:
    """A duplicate reply to an earlier attempt must not abort the attempt that is in flight."""
    client = create_client()
    first, _second = client.start_together("put", "put")
    client.reject(first, Code.NO_LEADER)
    client.wait(600 * MS)
    sent_count = len(client.sent)
    client.reject(first, Code.NO_LEADER)
    client.wait(600 * MS)
    assert len(client.sent) == sent_count


def test_rejected_message_fails_all_its_calls() -> None:
    client = create_client(nodes=1)
    first, _second, _third = client.start_together("put", "put", "put")
    client.reject(first, Code.DENIED)
    assert error_types(client) == [Denied] * 3


def test_rejected_retry_makes_all_its_writes_uncertain() -> None:
    client = create_client()
    client.start_together("put", "put")
    client.sent.clear()
    client.wait(1_600 * MS)
    client.reject(client.take("put"), Code.STALE_SEQUENCE)
    assert error_types(client) == [Uncertain] * 2


def test_per_operation_error_is_definite_despite_earlier_timeout() -> None:
    client = create_client()
    client.start_together("put", "put")
    client.sent.clear()
    client.wait(1_600 * MS)
    client.respond(client.take("put"), Code.BAD_REQUEST, 5)
    assert error_types(client) == [Invalid, None]


def test_message_is_retried_after_presenting_certificate() -> None:
    client = ClientHarness(nodes=1, certificate=b"text")
    client.authenticate()
    client.respond(client.put())
    first, second = client.start_together("put", "put")
    client.sent.clear()
    client.reject(first, Code.CERTIFICATE_REQUIRED)
    client.authenticate()
    assert [request.sequence_numbers for request in client.sent] == [
        first.sequence_numbers,
        second.sequence_numbers,
    ]


# -- Calls that time out or are cancelled before the rest of their message -------------------------
def start_puts_with_different_timeouts(client: ClientHarness) -> list[SentOperation]:
    client.defer_flush = True
    client.start("put", timeout_us=1 * SECOND)
    client.start("put", timeout_us=5 * SECOND, value=b"long")
    client.flush()
    return [client.take("put"), client.take("put")]


def test_message_is_retried_unchanged_after_one_call_times_out() -> None:
    client = create_client()
    short_put, _long_put = start_puts_with_different_timeouts(client)
    assert short_put.message.ttl_ms == 5_000
    client.wait(1_300 * MS)
    assert (error_types(client), client.sent) == ([Uncertain], [])
    client.wait(300 * MS)
    retry = client.take("put")
    assert (retry.sequence_numbers, retry.message.ops) == (
        short_put.sequence_numbers,
        short_put.message.ops,
    )
    client.respond(retry, 5, 6)
    assert error_types(client) == [Uncertain, None]


def test_write_reported_as_rejected_is_never_resent() -> None:
    """The message was definitely not executed, so the other write is retried alone."""
    client = create_client()
    short_put, _long_put = start_puts_with_different_timeouts(client)
    while not client.outcomes:
        client.reject(short_put, Code.NO_LEADER)
        client.wait(600 * MS)
        short_put = client.sent.pop(0)
        client.sent.clear()
    assert error_types(client) == [Unavailable]
    assert short_put.message.ops == (("put", b"k", b"long"),)
    assert short_put.sequence_numbers == (7, 4, 4)


def test_cancelled_call_stays_in_possibly_executed_message() -> None:
    client = create_client()
    client.defer_flush = True
    call = client.start("put")
    client.start("put")
    client.flush()
    client.retries.cancel(call)
    client.sent.clear()
    client.wait(1_600 * MS)
    assert len(client.sent) == 2
    client.respond(client.sent[0], 5, 6)
    assert [response and response.result for response, _error in client.outcomes] == [6]


# -- Randomized test -------------------------------------------------------------------------------
class RandomWorkload:
    """Sends writes to nodes that randomly respond, reject, time out or disconnect.

    Each write is identified by its unique value. An attempt or call has one of these outcomes:
    "result" (it succeeded), "no" (it was not applied), "unknown" (it may have been applied), or
    "silent" (the node did not reply in time).
    """

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.client = create_client()
        self.write_count = 0
        # The outcome of every attempt and of every call, keyed by the write's value.
        self.attempts: dict[bytes, list[str]] = {}
        self.outcomes: dict[bytes, list[str]] = {}
        # Maps (session, sequence number) to the value, for attempts that may have been executed.
        self.sequence_numbers: dict[tuple[int, int], bytes] = {}
        # The first operation of each message that awaits a reply.
        self.in_flight: list[SentOperation] = []

    def start_writes(self) -> None:
        self.client.defer_flush = True
        for _ in range(self.rng.randint(1, 5)):
            self.write_count += 1
            value = b"%d" % self.write_count

            def on_done(response: Any, error: Any, value: bytes = value) -> None:
                self.outcomes.setdefault(value, []).append("result" if response else error.applied)

            timeout_us = self.rng.choice((1, 3, 3)) * SECOND
            self.client.retries.start(("put", b"k", value), on_done, timeout_us)
        self.client.flush()

    def check_sent(self) -> None:
        """Track new messages, and check that no successful or rejected call is sent again."""
        for sent in self.client.sent:
            _name, _key, value = sent.op
            assert not {"result", "no"} & set(self.outcomes.get(value, ()))
            assert self.sequence_numbers.get(sent.sequence_numbers[:2], value) == value
            if sent.op_index == 0:
                self.in_flight.append(sent)
        self.client.sent.clear()

    def reply(self) -> None:
        self.rng.shuffle(self.in_flight)
        count = self.rng.randint(0, len(self.in_flight))
        requests = self.in_flight[:count]
        self.in_flight = self.in_flight[count:]
        for sent in requests:
            outcome = self.rng.choice(("result", "no", "no", "unknown", "silent"))
            self.record_attempt(sent, outcome)
            if outcome == "result":
                self.client.send_replies(
                    sent.endpoint, build_reply(sent, *[1] * len(sent.message.ops))
                )
            elif outcome != "silent":
                code = Code.NO_LEADER if outcome == "no" else Code.TIMEOUT
                error = build_error(code, "no" if outcome == "no" else "unknown")
                self.client.send_replies(sent.endpoint, (sent.message.id, 0, (error,), 1, ()))
            self.check_sent()

    def record_attempt(self, sent: SentOperation, outcome: str) -> None:
        for op_index, (_name, _key, value) in enumerate(sent.message.ops):
            is_late = value in self.outcomes
            self.attempts.setdefault(value, []).append("silent" if is_late else outcome)
            if outcome != "no":
                self.sequence_numbers[
                    sent.message.session, sent.message.first_sequence + op_index
                ] = value

    def disconnect(self) -> None:
        endpoint = self.rng.randrange(3)
        for sent in [request for request in self.in_flight if request.endpoint == endpoint]:
            self.record_attempt(sent, "silent")
            self.in_flight.remove(sent)
        self.client.disconnect(endpoint)
        self.check_sent()
        self.client.connect(endpoint)

    def time_out_attempts(self) -> None:
        """Advance time until every in-flight attempt has timed out."""
        for sent in self.in_flight:
            self.record_attempt(sent, "silent")
        self.in_flight.clear()
        self.client.wait(4 * SECOND)

    def run(self) -> None:
        for _ in range(12):
            self.rng.choice((self.start_writes, self.reply, self.reply, self.disconnect))()
            self.check_sent()
            self.client.wait(self.rng.randrange(0, 300) * MS)
            self.check_sent()
        for _ in range(3):
            self.time_out_attempts()
            self.check_sent()


@pytest.mark.parametrize("seed", range(60))
def test_every_call_completes_once_consistently_with_its_attempts(seed: int) -> None:
    workload = RandomWorkload(seed)
    workload.run()
    assert len(workload.outcomes) == workload.write_count
    for value, outcomes in workload.outcomes.items():
        (outcome,) = outcomes
        history = workload.attempts.get(value, [])
        if outcome == "result":
            assert "result" in history
        elif outcome == "no":
            assert set(history) <= {"no"}, "definite only if every attempt was rejected"
        else:
            assert set(history) - {"no"}


def test_calls_that_reach_no_node_fail_as_unavailable() -> None:
    client = create_client()
    for endpoint in range(3):
        client.disconnect(endpoint, "nothing answers there")
    assert client.start_together("put", "put") == []
    client.wait(6 * SECOND)
    assert error_types(client) == [Unavailable, Unavailable]
