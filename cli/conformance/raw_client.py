"""Connections to a node under test, with hand-made frames. Each connection has its own socket."""

import itertools
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import msgpack
import zmq
from zmq.utils import z85

from dkv.cli.conformance.driver import Broken
from dkv.host.resolver import first_answering, look_up_now
from dkv.ids import parse_address
from dkv.limits import ClusterLimits
from dkv.release import THIS
from dkv.security.identity import Identity
from dkv.security.secrets import CurvePair, draw_curve_pair
from dkv.wire.frames import PROTOCOL
from dkv.wire.operations import operation

Error = dict[str, Any]


class MessageAnswer:
    """All replies to a message of `count` operations. `results` and `errors` are by place; `whole`
    is the error of the whole message. `more`: further elements of the last reply."""

    def __init__(self, count: int) -> None:
        self.count, self.revision = count, 0
        self.results: dict[int, Any] = {}
        self.errors: dict[int, Error] = {}
        self.whole: Error | None = None
        self.more: list[Any] = []

    def add(self, place: Any, errors: Any, revision: Any, results: Any, *more: Any) -> None:
        """Take a reply. Raises `Broken` if it contradicts itself or an earlier one."""
        shown = str([place, errors, revision, results, *more])[:300]
        if not (type(place) is type(revision) is int and type(results) is list):
            raise Broken(f"a reply of other types: {shown}")
        self.revision, self.more = revision, list(more)
        for error in errors or ():
            if error.get("place") is None:
                self.whole = error
            else:
                self.errors[error["place"]] = error
        if (self.whole is not None) == bool(results) or (self.whole and len(errors) > 1):
            raise Broken(f"an error of the whole message beside results, or nothing: {shown}")
        for at, result in enumerate(results, place):
            if at in self.results or not 0 <= at < self.count:
                raise Broken(f"place {at} of {self.count} is answered twice, or does not exist")
            if at in self.errors and result is not None:
                raise Broken(f"place {at} has an error and a result: {shown}")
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

    def say(self, *frames: bytes) -> None:
        self._socket.send_multipart(frames)

    def hear(self) -> list[bytes]:
        """Return the frames of the next message. Raises `Broken` if none comes in time."""
        if not self._socket.poll(int(self.timeout_s * 1_000)):
            raise Broken(f"no answer within {self.timeout_s:g} s")
        return self._socket.recv_multipart()

    def send(
        self, *ops: Any, session: Any = 0, first: Any = 0, lowest: Any = None, **fields: Any
    ) -> MessageAnswer:
        """Send a message and return its answer. `lowest` is `first` if it is not given; `fields`
        are `id` and `ttl_ms`. Raises `Broken` if another answer comes, or none."""
        number = fields.get("id", next(self._ids))
        head = (session, first, first if lowest is None else lowest, fields.get("ttl_ms", 5_000))
        self.say(msgpack.packb((PROTOCOL, number, *head, ops)))
        return self.answer(number, len(ops) or 1)

    def answer(self, number: int, count: int) -> MessageAnswer:
        found = MessageAnswer(count)
        while not found.is_complete:
            frames = self.hear()
            try:
                (frame,) = frames
                version, *replies = msgpack.unpackb(frame)
            except Exception:
                raise Broken(f"frames {[frame[:40].hex() for frame in frames]}") from None
            if version != PROTOCOL or not replies:
                raise Broken(f"a frame of version {version} with {len(replies)} replies")
            for answered, *reply in replies:
                if answered != number:
                    raise Broken(f"asked under the id {number}, answered under {answered}")
                found.add(*reply)
        return found

    def ask(self, name: str, **arguments: Any) -> MessageAnswer:
        """Send one operation alone, without a session."""
        return self.send(operation(name, **arguments))

    def close(self) -> None:
        self._socket.close()


class RawClient:
    """A node's client address. `identity` is None for a cluster without security. Every key that is
    written here begins with `name`."""

    def __init__(self, address: str, identity: Identity | None, timeout_s: float) -> None:
        self.address, self.identity, self.timeout_s = address, identity, timeout_s
        self._number = first_answering(look_up_now(parse_address(address))).number
        self.name = b"conformance/%d/" % time.time_ns()
        self.limits, self.level = ClusterLimits(), THIS.level
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._key = b""
        self._keys: tuple[bytes, ...] = (b"",)
        if identity is not None:
            servers = identity.trust.servers(int(time.time()))
            self._keys = tuple(z85.encode(each.curve_key) for each in servers)

    def find_key(self) -> None:
        """Find out which of the trust file's servers this node is. Raises `Broken` if none is."""
        for key in self._keys:
            self._key = key
            with self.guest() as guest:
                try:
                    guest.ask("members")
                except Broken:
                    continue
                return
        raise Broken("it does not answer, or does not prove a server key of the trust file")

    @contextmanager
    def caller(self) -> Iterator[Caller]:
        """Open a connection and present the certificate. Raises `Broken` if that is refused."""
        pair = self.identity.pair if self.identity is not None else None
        with self._connected(pair) as caller:
            if self.identity is not None:
                refused = caller.ask("present", certificate=self.identity.text).whole
                if refused:
                    raise Broken(f"the certificate was refused: {refused}")
            yield caller

    def guest(self) -> Any:
        """Open a connection with a key that the node has never seen, or without any key in a
        cluster without security."""
        return self._connected(draw_curve_pair() if self.identity is not None else None)

    @contextmanager
    def _connected(self, pair: CurvePair | None) -> Iterator[Caller]:
        caller = Caller(self._context, self._number, pair, self._key, self.timeout_s)
        try:
            yield caller
        finally:
            caller.close()

    def close(self) -> None:
        self._context.destroy(0)
