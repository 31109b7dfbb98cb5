"""The client's core without a network: tests see what it sends and write the nodes' replies."""

from random import Random
from typing import Any

from dkv.client.grouping import Call, CallResult
from dkv.client.retries import RetryEngine
from dkv.errors import RULES, Applied, Code, RequestError
from dkv.limits import SECOND, ClusterLimits
from dkv.packing import pack
from dkv.protocol.errors import InvalidRequestError
from dkv.protocol.frames import PROTOCOL_VERSION, RequestMessage, read_message
from dkv.protocol.validation import Validator
from dkv.release import CURRENT_RELEASE

NODES = ("n1", "n2", "n3")
_OPERATIONS: dict[str, tuple[Any, ...]] = {
    "put": ("put", b"k", b"v"),
    "get": ("get", b"k"),
    "delete": ("delete", b"k"),
    "compact": ("compact", 1),
}


class SentOperation:
    """An operation as a node reads it, with its place in its message."""

    def __init__(self, endpoint: int, message: RequestMessage, place: int) -> None:
        self.endpoint = endpoint
        self.message = message
        self.op_index = place
        self.op = message.ops[place]
        self.name = self.op[0]

    @property
    def sequence_numbers(self) -> tuple[int, int, int]:
        """Its session, its sequence, and the lowest one without an answer."""
        return self.message.session, self.message.first + self.op_index, self.message.lowest


class ClientHarness:
    """A core and its network. While `held`, nothing is sent before `flush`. Questions for the
    members are answered at once, unless `silent`."""

    def __init__(
        self,
        nodes: int = 3,
        *,
        certificate: bytes = b"",
        pipeline: bool = True,
        silent: bool = False,
    ) -> None:
        self.sent: list[SentOperation] = []
        self.messages: list[tuple[int, RequestMessage]] = []  # with the endpoint
        self.full = self.defer_flush = False
        self.leader = ""
        self.renewed_certificate: bytes | None = (
            None  # a newer certificate, as if found on the disk
        )
        self.outcomes: list[tuple[CallResult | None, RequestError | None]] = []
        self._silent = silent
        self._checker = Validator(ClusterLimits(), CURRENT_RELEASE.level)
        self._asked: list[SentOperation] = []  # questions for the members
        addresses = [f"{name}:3000" for name in NODES[:nodes]]
        self.retries = RetryEngine(
            addresses, self, Random(1), certificate=certificate, pipeline=pipeline
        )
        for endpoint in range(nodes):
            self.connect(endpoint)

    def send(self, endpoint: int, frame: bytes) -> bool:
        if self.full:
            return False
        _number, message = read_message(frame)
        assert not isinstance(message, InvalidRequestError), message.message
        for op in message.ops:
            self._checker.check(op)
        sent = [SentOperation(endpoint, message, place) for place in range(len(message.ops))]
        if sent[0].name == "members" and not self._silent:
            self._asked += sent
        else:
            self.messages.append((endpoint, message))
            self.sent += sent
        return True

    def reload_credentials(self) -> bytes | None:
        renewed = self.renewed_certificate
        self.renewed_certificate = None
        return renewed

    def flush(self) -> None:
        self.defer_flush = False
        self._end_turn()

    def _end_turn(self) -> None:
        while not self.defer_flush and self.retries.ready:
            self.retries.flush()
            asked = self._asked
            self._asked = []
            for sent in asked:
                told = {"node": NODES[sent.endpoint], "leader": self.leader, "members": ()}
                self.retries.received(sent.endpoint, pack_replies(build_reply(sent, told)))

    # -- the application -------------------------------------------------------------------------
    def start(
        self, op: str, timeout_us: int = 5 * SECOND, only: int | None = None, value: bytes = b"v"
    ) -> Call:
        whole = ("put", b"k", value) if op == "put" else _OPERATIONS.get(op, (op,))
        call = self.retries.start(whole, self._done, timeout_us, only)
        self._end_turn()
        return call

    def start_together(self, *ops: str) -> list[SentOperation]:
        """Start several calls in one turn, and return the operations that were sent."""
        before = len(self.sent)
        self.defer_flush = True
        for op in ops:
            self.start(op)
        self.flush()
        return self.sent[before:]

    def _done(self, answer: CallResult | None, error: RequestError | None) -> None:
        self.outcomes.append((answer, error))

    @property
    def error(self) -> RequestError:
        (answer, error) = self.outcomes[-1]
        assert answer is None
        assert error is not None
        return error

    # -- the nodes -------------------------------------------------------------------------------
    def connect(self, endpoint: int) -> None:
        self.retries.connected(endpoint)
        self._end_turn()

    def disconnect(self, endpoint: int, why: str = "gone") -> None:
        self.retries.disconnected(endpoint, why)
        self._end_turn()

    def take(self, name: str = "") -> SentOperation:
        """Return the oldest operation that no test has taken yet."""
        sent = self.sent.pop(0)
        assert name in ("", sent.name), (name, sent.name)
        return sent

    def respond(self, sent: SentOperation, *results: Any) -> None:
        """Response an operation and those after it in its message; by default one, with 1. A `Code`
        refuses its operation."""
        self.send_replies(sent.endpoint, build_reply(sent, *(results or (1,))))

    def reject(
        self, sent: SentOperation, code: Code, applied: Applied = "no", leader: str = ""
    ) -> None:
        """Refuse the whole message of an operation."""
        self.send_replies(
            sent.endpoint, (sent.message.id, 0, (build_error(code, applied, leader),), 1, ())
        )

    def send_replies(self, endpoint: int, *replies: Any) -> None:
        """Send replies in one message."""
        self.send_frame(endpoint, pack_replies(*replies))

    def send_frame(self, endpoint: int, frame: bytes) -> None:
        self.retries.received(endpoint, frame)
        self._end_turn()

    def wait(self, us: int) -> None:
        """Let time pass. The core is woken when it asked to be."""
        end = self.retries.now_us + us
        while self.retries.wake_us is not None and self.retries.wake_us <= end:
            self.retries.now_us = max(self.retries.now_us, self.retries.wake_us)
            self.retries.run_timers()
            self._end_turn()
        self.retries.now_us = end

    def open_session(self, session: int = 7) -> None:
        """Response the request for a session."""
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
    """A node's reply to an operation and those after it in its message."""
    errors = [
        {"place": place, **build_error(result)}
        for place, result in enumerate(results, sent.op_index)
        if type(result) is Code
    ]
    known = [None if type(result) is Code else result for result in results]
    return sent.message.id, sent.op_index, errors or None, 9, known


def build_error(code: Code, applied: Applied = "no", leader: str = "") -> dict[str, Any]:
    return {
        "code": code.name.lower(),
        "applied": applied,
        "retry": RULES[code].retry,
        "leader": leader,
        "words": "no",
    }
