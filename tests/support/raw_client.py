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


class RawResponse:
    """All replies to a message of `count` operations. `results` and `errors` are by place; `message_error`
    is the error of the whole message."""

    def __init__(self, count: int) -> None:
        self.count = count
        self.revision = 0
        self.results: dict[int, Any] = {}
        self.errors: dict[int, Error] = {}
        self.message_error: Error | None = None
        self.extra: tuple[Any, ...] = ()  # what the last reply has after its results

    def add(self, first_index: int, errors: Any, revision: int, results: list[Any], *extra: Any) -> None:
        """Add a reply, which must not contradict itself or an earlier one."""
        self.revision = revision
        self.extra = extra
        for error in errors or ():
            if error.get("place") is None:
                self.message_error = error
            else:
                self.errors[error["place"]] = error
        assert len(errors) == 1 and not results if self.message_error else results, (errors, results)
        for index, result in enumerate(results, first_index):
            assert index in range(self.count), f"there is no place {index}"
            assert index not in self.results, f"place {index} is answered twice"
            assert index not in self.errors or result is None, f"place {index} has an error and a result"
            self.results[index] = result

    @property
    def is_complete(self) -> bool:
        return self.message_error is not None or len(self.results) == self.count


class RawConnection:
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
    ) -> RawResponse:
        """Send a message and return its answer. `lowest` is `first` if it is not given; `fields`
        are `id` and `ttl_ms`. Raises `TimeoutError` if none comes."""
        message_id = fields.get("id", next(self._ids))
        header = (session, first, first if lowest is None else lowest, fields.get("ttl_ms", 5_000))
        self.send_frames(msgpack.packb((PROTOCOL_VERSION, message_id, *header, ops)))
        return self.receive(message_id, len(ops) or 1)

    def receive(self, message_id: int, count: int) -> RawResponse:
        response = RawResponse(count)
        while not response.is_complete:
            if not self._socket.poll(int(self.timeout_s * 1_000)):
                raise TimeoutError(f"no answer within {self.timeout_s:g} s")
            (frame,) = self._socket.recv_multipart()
            version, *replies = msgpack.unpackb(frame)
            assert version == PROTOCOL_VERSION
            for reply_id, *reply in replies:
                assert reply_id == message_id, f"asked under the id {message_id}, answered under {reply_id}"
                response.add(*reply)
        return response

    def request(self, name: str, **arguments: Any) -> RawResponse:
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
        self._resolved_address = first_reachable(look_up_with_timeout(parse_address(address))).ip
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._server_key = b""
        self._trusted_keys: tuple[bytes, ...] = (b"",)
        if identity is not None:
            servers = identity.trust.servers(int(time.time()))
            self._trusted_keys = tuple(z85.encode(server.curve_key) for server in servers)

    def find_server_key(self) -> None:
        """Find out which of the trust file's servers this node is."""
        for key in self._trusted_keys:
            self._server_key = key
            with self.connect_unauthenticated() as unauthenticated:
                try:
                    unauthenticated.request("members")
                except TimeoutError:
                    continue
                return
        raise TimeoutError("it does not answer, or does not prove a server key of the trust file")

    @contextmanager
    def connect(self) -> Iterator[RawConnection]:
        """Open a connection and present the certificate."""
        pair = self.identity.pair if self.identity is not None else None
        with self._open_connection(pair) as connection:
            if self.identity is not None:
                expect_ok(connection.request("present", certificate=self.identity.text))
            yield connection

    def connect_unauthenticated(self) -> Any:
        """Open a connection with a key that the node has never seen, or without any key in a
        cluster without security."""
        return self._open_connection(generate_curve_pair() if self.identity is not None else None)

    @contextmanager
    def _open_connection(self, pair: CurvePair | None) -> Iterator[RawConnection]:
        connection = RawConnection(self._context, self._resolved_address, pair, self._server_key, self.timeout_s)
        try:
            yield connection
        finally:
            connection.close()

    def close(self) -> None:
        self._context.destroy(0)


# -- what comes back -----------------------------------------------------------------------------
def expect_ok(response: RawResponse) -> Any:
    """Return the first result of a message, none of whose operations may have failed."""
    assert not response.message_error, response.message_error
    assert not response.errors, response.errors
    return response.results[0]


def expect_rejected(response: RawResponse, *codes: str, index: int | None = None) -> Error:
    """Return the error at this place, or that of the whole message. It must have one of these
    codes, and `applied: no`."""
    error = response.message_error if index is None else response.errors.get(index)
    assert error, f"it should be {' or '.join(codes)}: {response.errors or response.results}"[:300]
    assert error["code"] in codes, error
    assert error["applied"] == "no", error
    return error


def open_session(connection: RawConnection) -> int:
    session: int = expect_ok(connection.request("open_session"))[0]
    return session
