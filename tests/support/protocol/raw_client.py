"""A minimal client that sends hand-built frames to a real node, for protocol-level tests.

Writes may be numbered within a session, so that the cluster can deduplicate retries.
"""

import itertools
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import msgpack
import zmq
from zmq.utils import z85

from dkv._host.resolver import first_reachable, look_up_with_timeout
from dkv._ids import parse_address
from dkv._protocol.frames import PROTOCOL_VERSION
from dkv._protocol.ops import operation
from dkv._security.identity import Identity
from dkv._security.secrets import CurvePair
from dkv_services.certs.writing import generate_curve_pair
from tests.support.waiting import wait_until

Error = dict[str, Any]


class RawResponse:
    """The combined replies to one message.

    Attributes:
        count: The number of operations in the message.
        revision: The store's revision in the last reply.
        results: The results by operation index.
        errors: The errors by operation index.
        message_error: The error that rejected the entire message, if any.
        extra: The last reply's optional fields after its results.
    """

    def __init__(self, count: int) -> None:
        self.count = count
        self.revision = 0
        self.results: dict[int, Any] = {}
        self.errors: dict[int, Error] = {}
        self.message_error: Error | None = None
        self.extra: tuple[Any, ...] = ()

    def add(
        self, first_index: int, errors: Any, revision: int, results: list[Any], *extra: Any
    ) -> None:
        """Add a reply, which must not contradict itself or an earlier one."""
        if errors is None and not results:
            return  # A progress notice completes nothing.
        self.revision = revision
        self.extra = extra
        for error in errors or ():
            if error.get("op_index") is None:
                self.message_error = error
            else:
                self.errors[error["op_index"]] = error
        if self.message_error:
            assert len(errors) == 1, errors
            assert not results, results
        else:
            assert results, errors
        for index, result in enumerate(results, first_index):
            assert index in range(self.count), f"there is no operation {index}"
            assert index not in self.results, f"duplicate result for operation {index}"
            assert index not in self.errors or result is None, (
                f"operation {index} has both an error and a result"
            )
            self.results[index] = result

    @property
    def is_complete(self) -> bool:
        return self.message_error is not None or len(self.results) == self.count


class RawConnection:
    """A connection to a node. It is unencrypted if the key `pair` is None."""

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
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
        self,
        *ops: Any,
        session: Any = 0,
        first_sequence: Any = 0,
        lowest_sequence: Any = None,
        **fields: Any,
    ) -> RawResponse:
        """Send a message and wait for all its replies.

        Args:
            *ops: The operations in their wire form.
            session: The session id, or 0.
            first_sequence: The sequence number of the first operation.
            lowest_sequence: The lowest sequence number that may still be retried. Defaults to
                `first_sequence`.
            **fields: Overrides for the header fields `id` and `ttl_ms`.

        Raises:
            TimeoutError: The node did not reply.
        """
        message_id = fields.get("id", next(self._ids))
        header = (
            session,
            first_sequence,
            first_sequence if lowest_sequence is None else lowest_sequence,
            fields.get("ttl_ms", 5_000),
        )
        self.send_frames(msgpack.packb((PROTOCOL_VERSION, message_id, *header, ops)))
        return self.receive(message_id, len(ops) or 1)

    def send_when_ready(self, op: Any) -> RawResponse:
        """Send one operation until the answer is not `not_ready`, as the protocol advises.

        A node that has just been upgraded may serve reads before it is sure of the feature level.
        """

        def final_response() -> RawResponse | None:
            response = self.send(op)
            error = response.message_error or response.errors.get(0, {})
            return None if error.get("code") == "not_ready" else response

        return wait_until(final_response, "the node is ready", timeout_s=self.timeout_s)

    def receive(self, message_id: int, count: int) -> RawResponse:
        """Wait for the replies to a message with `count` operations."""
        response = RawResponse(count)
        while not response.is_complete:
            if not self._socket.poll(int(self.timeout_s * 1_000)):
                raise TimeoutError(f"no reply within {self.timeout_s:g} s")
            (frame,) = self._socket.recv_multipart()
            version, *replies = msgpack.unpackb(frame)
            assert version == PROTOCOL_VERSION
            for reply_id, *reply in replies:
                assert reply_id == message_id, f"expected reply id {message_id}, got {reply_id}"
                response.add(*reply)
        return response

    def request(self, name: str, **arguments: Any) -> RawResponse:
        """Send one operation alone, without a session."""
        return self.send(operation(name, **arguments))

    def close(self) -> None:
        self._socket.close()


class RawClient:
    """Opens connections to one node. `identity` is None for an insecure cluster."""

    def __init__(self, address: str, identity: Identity | None, timeout_s: float) -> None:
        self.address = address
        self.identity = identity
        self.timeout_s = timeout_s
        self._resolved_address = first_reachable(look_up_with_timeout(parse_address(address))).ip
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._server_key = b""
        self._trusted_keys: tuple[bytes, ...] = (b"",)
        if identity is not None:
            self._trusted_keys = tuple(z85.encode(key) for key in identity.trust.server_keys)

    def find_server_key(self) -> None:
        """Try each trusted server key, and keep the one with which the node responds."""
        for key in self._trusted_keys:
            self._server_key = key
            with self.connect_unauthenticated() as unauthenticated:
                try:
                    unauthenticated.request("members")
                except TimeoutError:
                    continue
                return
        raise TimeoutError("the node is down, or uses none of the trusted server keys")

    @contextmanager
    def connect(self) -> Iterator[RawConnection]:
        """Open a connection and present the certificate."""
        pair = self.identity.pair if self.identity is not None else None
        with self._open_connection(pair) as connection:
            if self.identity is not None:
                expect_ok(connection.request("authenticate", certificate=self.identity.text))
            yield connection

    def connect_unauthenticated(self) -> AbstractContextManager[RawConnection]:
        """Open a connection without a certificate, with a fresh key if the cluster is secure."""
        return self._open_connection(generate_curve_pair() if self.identity is not None else None)

    @contextmanager
    def _open_connection(self, pair: CurvePair | None) -> Iterator[RawConnection]:
        connection = RawConnection(
            self._context, self._resolved_address, pair, self._server_key, self.timeout_s
        )
        try:
            yield connection
        finally:
            connection.close()

    def close(self) -> None:
        self._context.destroy(0)


def expect_ok(response: RawResponse) -> Any:
    """Assert that all operations succeeded, and return the first result."""
    assert not response.message_error, response.message_error
    assert not response.errors, response.errors
    return response.results[0]


def expect_rejected(response: RawResponse, *codes: str, index: int | None = None) -> Error:
    """Assert that the message, or its operation at `index`, was rejected with one of `codes`."""
    error = response.message_error if index is None else response.errors.get(index)
    assert error, f"expected {' or '.join(codes)}, got {response.errors or response.results}"[:300]
    assert error["code"] in codes, error
    # The node must guarantee that the rejected operation had no effect.
    assert error["applied"] == "no", error
    return error


def open_session(connection: RawConnection) -> int:
    session: int = expect_ok(connection.request("open_session"))[0]
    return session
