"""Drives the client's `RetryEngine` without a network.

Tests inspect the requests that the engine sends, and supply the nodes' replies.

Writes are numbered within a session, so that the cluster can deduplicate retries.
"""

from random import Random
from typing import Any

from dkv._errors import RULES, Applied, Code, RequestError
from dkv._limits import SECOND, RequestLimits
from dkv._packing import pack
from dkv._protocol.errors import InvalidRequestError
from dkv._protocol.frames import PROTOCOL_VERSION, RequestMessage, read_message
from dkv._protocol.validation import Validator
from dkv._release import CURRENT_RELEASE
from dkv._security.errors import CertificateError
from dkv.client._engine.grouping import Call, CallResult
from dkv.client._engine.retries import RetryEngine

NODES = ("n1", "n2", "n3")
_OPERATIONS: dict[str, tuple[Any, ...]] = {
    "put": ("put", b"k", b"v"),
    "get": ("get", b"k"),
    "delete": ("delete", b"k"),
    "compact": ("compact", 1),
}


class SentOperation:
    """An operation that the client has sent, with its index in the request message."""

    def __init__(self, endpoint: int, message: RequestMessage, op_index: int) -> None:
        self.endpoint = endpoint
        self.message = message
        self.op_index = op_index
        self.op = message.ops[op_index]
        self.name = self.op[0]

    @property
    def sequence_numbers(self) -> tuple[int, int, int]:
        """The session id, this operation's sequence number, and the lowest pending number."""
        return (
            self.message.session,
            self.message.first_sequence + self.op_index,
            self.message.lowest_sequence,
        )


class ClientHarness:
    """A `RetryEngine` with a fake transport.

    The harness responds to the engine's `members` requests by itself, unless `silent` is set.
    `pipeline` lets several calls share a message. An endpoint is an index into `NODES`.
    """

    def __init__(
        self,
        nodes: int = 3,
        *,
        certificate: bytes = b"",
        silent: bool = False,
        may_ask_witnesses: bool = False,
    ) -> None:
        self.sent: list[SentOperation] = []
        self.messages: list[tuple[int, RequestMessage]] = []  # Each message with its endpoint.
        self.full = False  # Simulates a full send queue.
        self.defer_flush = False  # If true, nothing is sent until `flush`.
        self.leader = ""
        self.renewed_certificate: bytes | None = None  # Returned by the next reload.
        self.outcomes: list[tuple[CallResult | None, RequestError | None]] = []
        self._silent = silent
        self._validator = Validator(RequestLimits(), CURRENT_RELEASE.level)
        self._members_requests: list[SentOperation] = []
        addresses = [f"{name}:3000" for name in NODES[:nodes]]
        self.retries = RetryEngine(
            addresses, self, Random(1), certificate=certificate, may_ask_witnesses=may_ask_witnesses
        )
        for endpoint in range(nodes):
            self.connect(endpoint)

    def send(self, endpoint: int, frame: bytes) -> bool:
        if self.full:
            return False
        _number, message = read_message(frame)
        assert not isinstance(message, InvalidRequestError), message.message
        for op in message.ops:
            self._validator.parse(op)
        sent = [SentOperation(endpoint, message, op_index) for op_index in range(len(message.ops))]
        if sent[0].name == "members" and not self._silent:
            self._members_requests += sent
        else:
            self.messages.append((endpoint, message))
            self.sent += sent
        return True

    def verify_server(self, endpoint: int, text: bytes) -> None:
        if text == b"expired":
            raise CertificateError("the server certificate has expired", Code.CERTIFICATE_EXPIRED)

    def reload_credentials(self) -> bytes | None:
        certificate = self.renewed_certificate
        self.renewed_certificate = None
        return certificate

    def flush(self) -> None:
        self.defer_flush = False
        self._flush_if_ready()

    def _flush_if_ready(self) -> None:
        # `retries.ready` holds the calls that are waiting to be sent.
        while not self.defer_flush and self.retries.ready:
            self.retries.flush()
            requests = self._members_requests
            self._members_requests = []
            for sent in requests:
                result = {
                    "node": NODES[sent.endpoint],
                    "leader": self.leader,
                    "term": 1,
                    "members": (),
                    "feature_level": CURRENT_RELEASE.level,
                }
                self.retries.received(sent.endpoint, pack_replies(build_reply(sent, result)))

    # -- the application -------------------------------------------------------------------------
    def start(
        self, op: str, timeout_us: int = 5 * SECOND, only: int | None = None, value: bytes = b"v"
    ) -> Call:
        """Start a call. `only` restricts it to the endpoint with that index."""
        raw_op = ("put", b"k", value) if op == "put" else _OPERATIONS.get(op, (op,))
        call = self.retries.start(raw_op, self._on_done, timeout_us, only)
        self._flush_if_ready()
        return call

    def start_together(self, *ops: str) -> list[SentOperation]:
        """Start several calls before one flush, and return the operations that were sent."""
        sent_before = len(self.sent)
        self.defer_flush = True
        for op in ops:
            self.start(op)
        self.flush()
        return self.sent[sent_before:]

    def _on_done(self, result: CallResult | None, error: RequestError | None) -> None:
        self.outcomes.append((result, error))

    @property
    def error(self) -> RequestError:
        (result, error) = self.outcomes[-1]
        assert result is None
        assert error is not None
        return error

    # -- the nodes -------------------------------------------------------------------------------
    def connect(self, endpoint: int) -> None:
        self.retries.connected(endpoint)
        self._flush_if_ready()

    def disconnect(self, endpoint: int, reason: str = "gone") -> None:
        self.retries.disconnected(endpoint, reason)
        self._flush_if_ready()

    def take(self, name: str = "") -> SentOperation:
        """Remove and return the oldest sent operation, checking its name if one is given."""
        sent = self.sent.pop(0)
        assert name in ("", sent.name), (name, sent.name)
        return sent

    def respond(self, sent: SentOperation, *results: Any) -> None:
        """Reply to an operation and to the following operations of its message.

        The default is a single result of 1. A `Code` among the results rejects that operation.
        """
        self.send_replies(sent.endpoint, build_reply(sent, *(results or (1,))))

    def reject(
        self, sent: SentOperation, code: Code, applied: Applied = "no", leader: str = ""
    ) -> None:
        """Reject the whole message that contains an operation."""
        self.send_replies(
            sent.endpoint, (sent.message.id, 0, (build_error(code, applied, leader),), 1, ())
        )

    def send_replies(self, endpoint: int, *replies: Any) -> None:
        """Send replies in one message."""
        self.send_frame(endpoint, pack_replies(*replies))

    def send_frame(self, endpoint: int, frame: bytes) -> None:
        self.retries.received(endpoint, frame)
        self._flush_if_ready()

    def wait(self, us: int) -> None:
        """Advance time, running the engine's timers as they become due."""
        end_us = self.retries.now_us + us
        while self.retries.wake_us is not None and self.retries.wake_us <= end_us:
            self.retries.now_us = max(self.retries.now_us, self.retries.wake_us)
            self.retries.run_timers()
            self._flush_if_ready()
        self.retries.now_us = end_us

    def authenticate(self, server_certificate: bytes = b"valid") -> SentOperation:
        """Accept and return the oldest pending `authenticate` request."""
        sent = self.take("authenticate")
        self.respond(sent, {"server_certificate": server_certificate})
        return sent

    def open_session(self, session: int = 7) -> None:
        """Reply to the pending `open_session` request."""
        self.respond(self.take("open_session"), (session, 600_000))

    def put(self) -> SentOperation:
        """Start a write, and return the operation that was sent in its session."""
        self.start("put")
        if self.sent[0].name == "open_session":
            self.open_session()
        return self.take("put")


def pack_replies(*replies: Any) -> bytes:
    return pack((PROTOCOL_VERSION, *replies))


def build_reply(sent: SentOperation, *results: Any) -> tuple[Any, ...]:
    """Build the wire form of a reply. See `ClientHarness.respond` for `results`."""
    errors = [
        {"op_index": op_index, **build_error(result)}
        for op_index, result in enumerate(results, sent.op_index)
        if type(result) is Code
    ]
    wire_results = [None if type(result) is Code else result for result in results]
    revision = 9
    return sent.message.id, sent.op_index, errors or None, revision, wire_results


def build_error(code: Code, applied: Applied = "no", leader: str = "") -> dict[str, Any]:
    """Build the wire form of an error. `applied` states whether the operation took effect."""
    return {
        "code": code.name.lower(),
        "applied": applied,
        "retry": RULES[code].retry,
        "leader": leader,
        "message": "no",
    }
