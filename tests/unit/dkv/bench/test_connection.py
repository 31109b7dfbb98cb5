"""A connection of the load generator, on a real socket to a node that the test plays."""

from collections.abc import Iterator
from itertools import cycle
from typing import Any

import pytest
import zmq

from dkv.bench.connection import Draw, Load, LoadConnection, LoadCounts, now_us
from dkv.bench.template import bytes_of, key_of
from dkv.client.node_socket import NodeSocket
from dkv.errors import Code, Denied
from dkv.host.resolver import Resolver
from dkv.limits import SECOND
from dkv.packing import pack
from dkv.protocol.frames import PROTOCOL_VERSION, RequestMessage, read_message

KEY = key_of(b"k", 1)
VALUE = b"v" * 10
GET = (VALUE, 4, 4, 1, "anna", 0)


def error(code: Code, applied: str = "no", retry: str = "never", **more: int) -> dict[str, Any]:
    fields = {"code": code.name.lower(), "applied": applied, "retry": retry, "words": "why"}
    return {**fields, **more}


class Bench:
    """The connection, and the node at its other end, which reads every message."""

    def __init__(self, context: "zmq.Context[Any]") -> None:
        self._context = context
        self._node = context.socket(zmq.ROUTER)
        self._node.set(zmq.LINGER, 0)
        self._node.set(zmq.RCVTIMEO, 10_000)
        self.port = self._node.bind_to_random_port("tcp://127.0.0.1")
        self._sender = b""
        self.counts = LoadCounts()
        self.back: list[Draw] = []

    def open(
        self, *, puts: bool = True, together: int = 1, room: int = 4, sessions: int = 0
    ) -> LoadConnection:
        load = Load(
            cycle([(puts, KEY)]).__next__,
            self.back.append,
            bytes_of("put", KEY, value=VALUE),
            bytes_of("get", KEY),
            len(VALUE),
            together,
            5_000,
        )
        address = f"127.0.0.1:{self.port}"
        self.connection = LoadConnection(
            self._line, address, b"certificate", load, self.counts, room, sessions
        )
        while not self.connection.up:
            self.connection.maintain(now_us())
        assert self.hear().ops == (("present", b"certificate"),)
        return self.connection

    def _line(self, address: str) -> NodeSocket:
        return NodeSocket(self._context, Resolver(), address, None, -1)

    def hear(self) -> RequestMessage:
        """The next message."""
        self._sender, frame = self._node.recv_multipart()
        _number, message = read_message(frame)
        assert isinstance(message, RequestMessage)
        return message

    def say(self, frame: bytes) -> None:
        """Send a message, and wait until it has arrived."""
        self._node.send_multipart([self._sender, frame])
        assert self.connection.socket.poll(10_000)
        self.connection.read()

    def reply(self, message: RequestMessage, *results: Any, place: int = 0) -> None:
        self.say(pack((PROTOCOL_VERSION, (message.id, place, None, 4, results))))

    def refuse(self, message: RequestMessage, *errors: dict[str, Any], results: Any = ()) -> None:
        self.say(pack((PROTOCOL_VERSION, (message.id, 0, errors, 4, results))))

    def lose(self) -> None:
        """End the node, and wait until the connection's pipe has gone with it."""
        self._node.close()
        while self.connection.socket.poll(10, zmq.POLLOUT):
            pass


@pytest.fixture
def bench() -> Iterator[Bench]:
    context: zmq.Context[Any] = zmq.Context()
    yield Bench(context)
    context.destroy(0)


def test_a_connection_stays_full_and_counts_each_answer_once(bench: Bench) -> None:
    connection = bench.open(room=3)
    connection.fill()
    sent = [bench.hear() for _ in range(3)]
    assert len({message.id for message in sent}) == connection.under_way == 3
    bench.reply(sent[1], 4)
    bench.reply(sent[1], 4)  # a second answer belongs to no message
    assert (bench.counts.puts.count, bench.counts.late, connection.room) == (1, 1, 1)
    connection.fill()
    assert bench.hear().id not in [message.id for message in sent]
    assert connection.under_way == 3


def test_operations_share_messages_and_each_result_is_counted(bench: Bench) -> None:
    connection = bench.open(together=3, room=5)
    connection.fill()
    sent = [bench.hear() for _ in range(2)]
    assert [len(message.ops) for message in sent] == [3, 2]
    bench.refuse(sent[0], error(Code.CONDITION_FAILED, place=1), results=(4, None, 4))
    assert (bench.counts.puts.count, connection.under_way) == (2, 2)
    assert bench.counts.errors == {"condition_failed": 1}
    assert bench.back == [(True, KEY)]
    bench.refuse(sent[1], error(Code.BUSY, retry="later"))
    assert bench.counts.errors["busy"] == 2
    assert (connection.under_way, connection.room) == (0, 5)


def test_gets_may_be_answered_in_pieces(bench: Bench) -> None:
    connection = bench.open(puts=False, together=4, room=4)
    connection.fill()
    sent = bench.hear()
    bench.reply(sent, GET, place=3)
    bench.reply(sent, GET, GET)
    assert (bench.counts.gets.count, connection.room) == (3, 3)
    connection.move(now_us())
    assert bench.counts.errors == {"lost": 1}
    assert (bench.back, connection.room) == ([(False, KEY)], 4)


@pytest.mark.parametrize("result", [None, (VALUE + b"v", 4), (b"", 4)])
def test_a_get_with_another_value_than_was_put_is_an_error(bench: Bench, result: Any) -> None:
    bench.open(puts=False, room=1).fill()
    bench.reply(bench.hear(), result)
    assert bench.counts.errors == {"wrong_answer": 1}
    assert bench.counts.gets.count == 0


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
def test_a_malformed_reply_is_counted_and_harmless(bench: Bench, frame: bytes) -> None:
    connection = bench.open(room=1)
    connection.fill()
    sent = bench.hear()
    assert sent.id == 2
    bench.say(frame)
    assert bench.counts.errors == {"not_understood": 1}
    bench.reply(sent, 4)
    assert bench.counts.puts.count == 1


def test_writes_wait_for_a_session_and_are_numbered_in_it(bench: Bench) -> None:
    connection = bench.open(room=4, together=2, sessions=1)
    connection.fill()
    assert connection.under_way == 0
    connection.maintain(now_us())
    asked = bench.hear()
    assert asked.ops == (("open_session",),)
    bench.reply(asked, (9, 1))
    connection.fill()
    first = bench.hear()
    second = bench.hear()
    assert [message[1:4] for message in (first, second)] == [(9, 1, 1), (9, 3, 1)]
    bench.reply(second, 4, 4)
    connection.fill()
    assert bench.hear().lowest == 1  # the first is still open
    bench.refuse(first, error(Code.SESSION_LOST))
    assert connection.room == 2
    connection.fill()
    assert connection.under_way == 2  # nothing new in a lost session
    connection.maintain(now_us())
    assert bench.hear().ops == (("open_session",),)


def test_puts_that_find_no_room_in_the_window_wait_for_answers(bench: Bench) -> None:
    connection = bench.open(room=2_000, together=1_000, sessions=1)
    connection.maintain(now_us())
    bench.reply(bench.hear(), (9, 1))
    connection.fill()
    assert (connection.under_way, len(bench.back)) == (1_000, 1_000)
    bench.reply(bench.hear(), *[4] * 1_000)
    connection.fill()
    assert bench.hear()[1:4] == (9, 1_001, 1_001)


def test_a_refusal_is_counted_by_code_and_by_whether_the_outcome_is_known(bench: Bench) -> None:
    connection = bench.open(room=3)
    connection.fill()
    sent = [bench.hear() for _ in range(3)]
    bench.refuse(sent[0], error(Code.TIMEOUT, "unknown", "same"))
    bench.refuse(sent[1], error(Code.NO_LEADER, retry="later"))
    assert bench.counts.errors == {"timeout": 1, "no_leader": 1}
    assert bench.counts.unknown == 1
    assert bench.back == [(True, KEY)] * 2
    connection.fill()
    assert connection.under_way == 1, "it pauses after a refusal that may pass"
    assert bench.counts.fatal is None
    bench.refuse(sent[2], error(Code.DENIED))
    assert isinstance(bench.counts.fatal, Denied)


def test_a_certificate_is_shown_again_if_the_node_has_forgotten_it(bench: Bench) -> None:
    connection = bench.open(room=1)
    connection.fill()
    bench.refuse(bench.hear(), error(Code.CERTIFICATE_NEEDED, retry="same"))
    assert bench.hear().ops[0][0] == "present"
    assert bench.counts.fatal is None


def test_a_refused_certificate_ends_the_run(bench: Bench) -> None:
    bench.open()
    bench.refuse(RequestMessage(1, 0, 0, 0, 0, ()), error(Code.CERTIFICATE_EXPIRED))
    assert isinstance(bench.counts.fatal, Denied)


def test_a_message_without_an_answer_is_given_up_after_its_deadline(bench: Bench) -> None:
    connection = bench.open(room=2)
    connection.fill()
    sent = bench.hear()
    at_us = now_us()
    connection.maintain(at_us + 5 * SECOND)
    assert connection.under_way == 2  # a node answers at the deadline
    connection.maintain(at_us + 6 * SECOND)
    assert (connection.under_way, connection.room) == (0, 2)
    assert bench.counts.errors == {"timeout": 2}
    assert bench.counts.unknown == 2
    bench.reply(sent, 4)
    assert (bench.counts.puts.count, bench.counts.late) == (0, 1)


def test_moving_to_another_node_loses_the_operations_under_way(bench: Bench) -> None:
    connection = bench.open(room=2)
    connection.fill()
    connection.move(now_us())
    assert not connection.up
    assert bench.counts.errors == {"lost": 2}
    assert (bench.counts.unknown, connection.room) == (2, 2)


@pytest.mark.parametrize("together", [1, 2])
def test_operations_that_the_connection_does_not_take_do_not_count_as_under_way(
    bench: Bench, together: int
) -> None:
    connection = bench.open(room=2, together=together)
    bench.lose()
    connection.fill()
    assert (connection.under_way, connection.room) == (0, 2)
    assert bench.back == [(True, KEY)] * together
    assert (bench.counts.errors, bench.counts.unknown) == ({}, 0)
    connection.maintain(now_us())
    assert not connection.up
