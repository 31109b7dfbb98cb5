"""Tests of `LoadConnection` against a fake node, over a real socket.

The fake node always reports revision 4.
"""

from collections.abc import Iterator
from itertools import cycle
from typing import Any

import pytest
import zmq

from dkv._errors import Code, Denied
from dkv._host.resolver import Resolver
from dkv._limits import SECOND
from dkv._packing import pack
from dkv._protocol.frames import PROTOCOL_VERSION, RequestMessage, read_message
from dkv.client._engine.node_socket import NodeSocket
from dkv_services.check.bench.connection import (
    Load,
    LoadConnection,
    LoadCounts,
    LoadOperation,
    now_us,
)
from dkv_services.check.bench.template import build_template, format_key
from tests.support.waiting import wait_until

KEY = format_key(b"k", 1)
VALUE = b"v" * 10
GET_RESULT = (VALUE, 4, 4, 1, "anna", 0)


def build_error(
    code: Code, applied: str = "no", retry: str = "never", **extra: int
) -> dict[str, Any]:
    fields = {"code": code.name.lower(), "applied": applied, "retry": retry, "message": "why"}
    return {**fields, **extra}


class FakeNode:
    """A node whose replies the test scripts, together with the connection under test."""

    def __init__(self, context: zmq.Context[Any]) -> None:
        self._context = context
        self._router = context.socket(zmq.ROUTER)
        self._router.set(zmq.LINGER, 0)
        self._router.set(zmq.RCVTIMEO, 10_000)
        self.port = self._router.bind_to_random_port("tcp://127.0.0.1")
        self._sender = b""
        self.counts = LoadCounts()
        self.failed_operations: list[LoadOperation] = []

    def open(
        self, *, puts: bool = True, batch_size: int = 1, capacity: int = 4, sessions: int = 0
    ) -> LoadConnection:
        load = Load(
            cycle([LoadOperation(puts, KEY)]).__next__,
            self.failed_operations.append,
            build_template("put", KEY, value=VALUE),
            build_template("get", KEY),
            len(VALUE),
            batch_size,
            5_000,
        )
        address = f"127.0.0.1:{self.port}"
        self.connection = LoadConnection(
            self._open_socket, address, b"certificate", load, self.counts, capacity, sessions
        )

        def is_connected() -> bool:
            self.connection.maintain(now_us())
            return self.connection.is_connected

        wait_until(is_connected, "the connection is established")
        assert self.receive().ops == (("authenticate", b"certificate"),)
        return self.connection

    def _open_socket(self, address: str) -> NodeSocket:
        return NodeSocket(self._context.socket, Resolver(), address, None, -1)

    def receive(self) -> RequestMessage:
        """Wait for the next request message, and return it."""
        self._sender, frame = self._router.recv_multipart()
        _number, message = read_message(frame)
        assert isinstance(message, RequestMessage)
        return message

    def send(self, frame: bytes) -> None:
        """Send a message, and wait until it has arrived."""
        self._router.send_multipart([self._sender, frame])
        assert self.connection.socket.poll(10_000)
        self.connection.read()

    def reply(self, message: RequestMessage, *results: Any, op_index: int = 0) -> None:
        """Send the results of the message's operations from `op_index` on."""
        self.send(pack((PROTOCOL_VERSION, (message.id, op_index, None, 4, results))))

    def reject(self, message: RequestMessage, *errors: dict[str, Any], results: Any = ()) -> None:
        self.send(pack((PROTOCOL_VERSION, (message.id, 0, errors, 4, results))))

    def disconnect(self) -> None:
        """Close the node's socket, and wait until the client can no longer send."""
        self._router.close()
        wait_until(lambda: not self.connection.socket.poll(10, zmq.POLLOUT), "the disconnect")


@pytest.fixture
def node() -> Iterator[FakeNode]:
    context: zmq.Context[Any] = zmq.Context()
    yield FakeNode(context)
    context.destroy(0)


def test_connection_refills_and_counts_each_reply_once(node: FakeNode) -> None:
    connection = node.open(capacity=3)
    connection.fill()
    sent = [node.receive() for _ in range(3)]
    assert len({message.id for message in sent}) == connection.in_flight == 3
    node.reply(sent[1], 4)
    node.reply(sent[1], 4)  # A duplicate reply is counted as late.
    assert (node.counts.puts.count, node.counts.late_replies, connection.capacity) == (1, 1, 1)
    connection.fill()
    assert node.receive().id not in [message.id for message in sent]
    assert connection.in_flight == 3


def test_operations_share_messages_and_each_result_is_counted(node: FakeNode) -> None:
    connection = node.open(batch_size=3, capacity=5)
    connection.fill()
    sent = [node.receive() for _ in range(2)]
    assert [len(message.ops) for message in sent] == [3, 2]
    node.reject(sent[0], build_error(Code.CONDITION_FAILED, op_index=1), results=(4, None, 4))
    assert (node.counts.puts.count, connection.in_flight) == (2, 2)
    assert node.counts.errors == {"condition_failed": 1}
    assert node.failed_operations == [(True, KEY)]
    node.reject(sent[1], build_error(Code.BUSY, retry="later"))
    assert node.counts.errors["busy"] == 2
    assert (connection.in_flight, connection.capacity) == (0, 5)


def test_gets_accept_partial_replies(node: FakeNode) -> None:
    connection = node.open(puts=False, batch_size=4, capacity=4)
    connection.fill()
    sent = node.receive()
    node.reply(sent, GET_RESULT, op_index=3)
    node.reply(sent, GET_RESULT, GET_RESULT)
    assert (node.counts.gets.count, connection.capacity) == (3, 3)
    connection.move(now_us())
    assert node.counts.errors == {"connection_lost": 1}
    assert (node.failed_operations, connection.capacity) == ([(False, KEY)], 4)


@pytest.mark.parametrize("result", [None, (VALUE + b"v", 4), (b"", 4)])
def test_a_get_with_another_value_than_was_put_is_an_error(node: FakeNode, result: Any) -> None:
    node.open(puts=False, capacity=1).fill()
    node.reply(node.receive(), result)
    assert node.counts.errors == {"wrong_answer": 1}
    assert node.counts.gets.count == 0


@pytest.mark.parametrize(
    "frame",
    [
        b"",
        b"\xc1",
        pack(7),
        pack((PROTOCOL_VERSION,)),
        pack((PROTOCOL_VERSION, 7)),
        pack((1, (2, 0, None, 4, (4,)))),
        pack((PROTOCOL_VERSION, (2, 0, None, 4, ("4",)))),
        pack((PROTOCOL_VERSION, (2, 0, 7, 4, ()))),
    ],
)
def test_a_malformed_reply_is_counted_and_harmless(node: FakeNode, frame: bytes) -> None:
    connection = node.open(capacity=1)
    connection.fill()
    sent = node.receive()
    assert sent.id == 2
    node.send(frame)
    assert node.counts.errors == {"not_understood": 1}
    node.reply(sent, 4)
    assert node.counts.puts.count == 1


def test_progress_notices_are_ignored(node: FakeNode) -> None:
    connection = node.open(capacity=1, sessions=1)
    connection.maintain(now_us())
    for result in ((9, 1), 4):  # The results of `open_session` and of a put.
        request = node.receive()
        node.reply(request)
        node.reply(request, result)
        connection.fill()
    assert (node.counts.puts.count, node.counts.late_replies) == (1, 0)
    assert not node.counts.errors


def test_writes_wait_for_a_session_and_are_numbered_in_it(node: FakeNode) -> None:
    connection = node.open(capacity=4, batch_size=2, sessions=1)
    connection.fill()
    assert connection.in_flight == 0
    connection.maintain(now_us())
    request = node.receive()
    assert request.ops == (("open_session",),)
    node.reply(request, (9, 1))  # The session id and its TTL.
    connection.fill()
    first = node.receive()
    second = node.receive()
    assert (first.session, first.first_sequence, first.lowest_sequence) == (9, 1, 1)
    assert (second.session, second.first_sequence, second.lowest_sequence) == (9, 3, 1)
    node.reply(second, 4, 4)
    connection.fill()
    assert node.receive().lowest_sequence == 1  # The first message is still in flight.
    node.reject(first, build_error(Code.SESSION_LOST))
    assert connection.capacity == 2
    connection.fill()
    assert connection.in_flight == 2  # Nothing more is sent until the session is replaced.
    connection.maintain(now_us())
    assert node.receive().ops == (("open_session",),)


def test_puts_wait_while_sequence_window_is_full(node: FakeNode) -> None:
    connection = node.open(capacity=2_000, batch_size=1_000, sessions=1)
    connection.maintain(now_us())
    node.reply(node.receive(), (9, 1))
    connection.fill()
    assert (connection.in_flight, len(node.failed_operations)) == (1_000, 1_000)
    node.reply(node.receive(), *[4] * 1_000)
    connection.fill()
    message = node.receive()
    assert (message.session, message.first_sequence, message.lowest_sequence) == (9, 1_001, 1_001)


def test_errors_are_counted_by_code_and_outcome(node: FakeNode) -> None:
    connection = node.open(capacity=3)
    connection.fill()
    sent = [node.receive() for _ in range(3)]
    node.reject(sent[0], build_error(Code.TIMEOUT, "unknown", "same"))
    node.reject(sent[1], build_error(Code.NO_LEADER, retry="later"))
    assert node.counts.errors == {"timeout": 1, "no_leader": 1}
    assert node.counts.unknown_puts == 1
    assert node.failed_operations == [(True, KEY)] * 2
    connection.fill()
    assert connection.in_flight == 1, "the connection must back off after a retryable error"
    assert node.counts.fatal_error is None
    node.reject(sent[2], build_error(Code.DENIED))
    assert isinstance(node.counts.fatal_error, Denied)


def test_certificate_is_presented_again_on_demand(node: FakeNode) -> None:
    connection = node.open(capacity=1)
    connection.fill()
    node.reject(node.receive(), build_error(Code.CERTIFICATE_REQUIRED, retry="same"))
    assert node.receive().ops[0][0] == "authenticate"
    assert node.counts.fatal_error is None


def test_rejected_certificate_is_fatal(node: FakeNode) -> None:
    node.open()
    node.reject(RequestMessage(1, 0, 0, 0, 0, ()), build_error(Code.CERTIFICATE_EXPIRED))
    assert isinstance(node.counts.fatal_error, Denied)


def test_message_times_out_after_deadline(node: FakeNode) -> None:
    connection = node.open(capacity=2)
    connection.fill()
    sent = node.receive()
    at_us = now_us()
    connection.maintain(at_us + 5 * SECOND)
    assert connection.in_flight == 2  # A reply sent right at the deadline may still arrive.
    connection.maintain(at_us + 6 * SECOND)
    assert (connection.in_flight, connection.capacity) == (0, 2)
    assert node.counts.errors == {"timeout": 2}
    assert node.counts.unknown_puts == 2
    node.reply(sent, 4)
    assert (node.counts.puts.count, node.counts.late_replies) == (0, 1)


def test_moving_to_another_node_fails_in_flight_operations(node: FakeNode) -> None:
    connection = node.open(capacity=2)
    connection.fill()
    connection.move(now_us())
    assert not connection.is_connected
    assert node.counts.errors == {"connection_lost": 2}
    assert (node.counts.unknown_puts, connection.capacity) == (2, 2)


@pytest.mark.parametrize("batch_size", [1, 2])
def test_unsent_operations_are_not_in_flight(node: FakeNode, batch_size: int) -> None:
    connection = node.open(capacity=2, batch_size=batch_size)
    node.disconnect()
    connection.fill()
    assert (connection.in_flight, connection.capacity) == (0, 2)
    assert node.failed_operations == [(True, KEY)] * batch_size
    assert (node.counts.errors, node.counts.unknown_puts) == ({}, 0)
    connection.maintain(now_us())
    assert not connection.is_connected
