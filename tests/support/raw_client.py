"""Connections to a real node with hand-made frames, and what tests expect of its answers."""

import itertools
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import msgpack
import zmq
from zmq.utils import z85

from dkv.host.resolver import first_reachable, look_up_with_timeout
from dkv.ids import parse_address
from dkv.protocol.frames import PROTOCOL_VERSION
from dkv.protocol.ops import operation
from dkv.security.identity import Identity
from dkv.security.issuing.writing import generate_curve_pair
from dkv.security.secrets import CurvePair

Error = dict[str, Any]


class MessageAnswer:
    """All replies to a message of `count` operations. `results` and `errors` are by place; `whole`
    is the error of the whole message."""

    def __init__(self, count: int) -> None:
        self.count = count
        self.revision = 0
        self.results: dict[int, Any] = {}
        self.errors: dict[int, Error] = {}
        self.whole: Error | None = None
        self.more: tuple[Any, ...] = ()  # what the last reply has after its results

    def add(self, place: int, errors: Any, revision: int, results: list[Any], *more: Any) -> None:
        """Add a reply, which must not contradict itself or an earlier one."""
        self.revision = revision
        self.more = more
        for error in errors or ():
            if error.get("place") is None:
                self.whole = error
            else:
                self.errors[error["place"]] = error
        assert len(errors) == 1 and not results if self.whole else results, (errors, results)
        for at, result in enumerate(results, place):
            assert at in range(self.count), f"there is no place {at}"
            assert at not in self.results, f"place {at} is answered twice"
            assert at not in self.errors or result is None, f"place {at} has an error and a result"
            self.results[at] = result

    @property
    def is_complete(self) -> bool:
        return self.whole is not None or len(self.results) == self.count


class Caller:
    """One connection. `pair` None means without CURVE."""

    def __init__(
        self,
        context: "zmq.Context[zmq.Socket[bytes]]",
        address: str,
        pair: CurvePair | None,
        server_key: bytes,
        timeout_s: float,
    ) -> None:
        self.timeout_s = timeout_s
        self._ids = itertools.count(1)
        self._socket = context.socket(zmq.DEALER)
        self._socket.set(zmq.LINGER, 0)
        if pair is not None:
            self._socket.set(zmq.CURVE_PUBLICKEY, z85.encode(pair.public))
            self._socket.set(zmq.CURVE_SECRETKEY, z85.encode(pair.secret))
            self._socket.set(zmq.CURVE_SERVERKEY, server_key)
        self._socket.set(zmq.IPV6, int(address.startswith("[")))
        self._socket.connect(f"tcp://{address}")

    def send_frames(self, *frames: bytes) -> None:
        self._socket.send_multipart(frames)

    def send(
        self, *ops: Any, session: Any = 0, first: Any = 0, lowest: Any = None, **fields: Any
    ) -> MessageAnswer:
        """Send a message and return its answer. `lowest` is `first` if it is not given; `fields`
        are `id` and `ttl_ms`. Raises `TimeoutError` if none comes."""
        number = fields.get("id", next(self._ids))
        head = (session, first, first if lowest is None else lowest, fields.get("ttl_ms", 5_000))
        self.send_frames(msgpack.packb((PROTOCOL_VERSION, number, *head, ops)))
        return self.answer(number, len(ops) or 1)

    def answer(self, number: int, count: int) -> MessageAnswer:
        found = MessageAnswer(count)
        while not found.is_complete:
            if not self._socket.poll(int(self.timeout_s * 1_000)):
                raise TimeoutError(f"no answer within {self.timeout_s:g} s")
            (frame,) = self._socket.recv_multipart()
            version, *replies = msgpack.unpackb(frame)
            assert version == PROTOCOL_VERSION
            for answered, *reply in replies:
                assert answered == number, f"asked under the id {number}, answered under {answered}"
                found.add(*reply)
        return found

    def ask(self, name: str, **arguments: Any) -> MessageAnswer:
        """Send one operation alone, without a session."""
        return self.send(operation(name, **arguments))

    def close(self) -> None:
        self._socket.close()


class RawClient:
    """A node's client address. `identity` is None for a cluster without security."""

    def __init__(self, address: str, identity: Identity | None, timeout_s: float) -> None:
        self.address = address
        self.identity = identity
        self.timeout_s = timeout_s
        self._number = first_reachable(look_up_with_timeout(parse_address(address))).ip
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._key = b""
        self._keys: tuple[bytes, ...] = (b"",)
        if identity is not None:
            servers = identity.trust.servers(int(time.time()))
            self._keys = tuple(z85.encode(each.curve_key) for each in servers)

    def find_key(self) -> None:
        """Find out which of the trust file's servers this node is."""
        for key in self._keys:
            self._key = key
            with self.guest() as guest:
                try:
                    guest.ask("members")
                except TimeoutError:
                    continue
                return
        raise TimeoutError("it does not answer, or does not prove a server key of the trust file")

    @contextmanager
    def caller(self) -> Iterator[Caller]:
        """Open a connection and present the certificate."""
        pair = self.identity.pair if self.identity is not None else None
        with self._connected(pair) as caller:
            if self.identity is not None:
                done(caller.ask("present", certificate=self.identity.text))
            yield caller

    def guest(self) -> Any:
        """Open a connection with a key that the node has never seen, or without any key in a
        cluster without security."""
        return self._connected(generate_curve_pair() if self.identity is not None else None)

    @contextmanager
    def _connected(self, pair: CurvePair | None) -> Iterator[Caller]:
        caller = Caller(self._context, self._number, pair, self._key, self.timeout_s)
        try:
            yield caller
        finally:
            caller.close()

    def close(self) -> None:
        self._context.destroy(0)


# -- what comes back -----------------------------------------------------------------------------
def done(answer: MessageAnswer) -> Any:
    """Return the first result of a message, none of whose operations may have failed."""
    assert not answer.whole, answer.whole
    assert not answer.errors, answer.errors
    return answer.results[0]


def refused(answer: MessageAnswer, *codes: str, place: int | None = None) -> Error:
    """Return the error at this place, or that of the whole message. It must have one of these
    codes, and `applied: no`."""
    error = answer.whole if place is None else answer.errors.get(place)
    assert error, f"it should be {' or '.join(codes)}: {answer.errors or answer.results}"[:300]
    assert error["code"] in codes, error
    assert error["applied"] == "no", error
    return error


def open_session(caller: Caller) -> int:
    session: int = done(caller.ask("open_session"))[0]
    return session
