"""A fake dkv node, which validates requests and lets a test case override its replies.

The node performs no I/O: `Harness` owns its socket. Ids such as "C4" name the client rules in
docs/protocol.md.
"""

from collections.abc import Callable
from itertools import groupby
from typing import Any, NamedTuple

from bindings.conformance import transcript
from bindings.conformance.fake_keys import OperationRejectedError
from bindings.conformance.fake_store import FakeStore, MessageRejectedError
from dkv._errors import CODE_BY_NAME, RULES
from dkv._limits import (
    MAX_MESSAGE_BYTES,
    MAX_UNAUTHENTICATED_MESSAGE_BYTES,
    SEQUENCE_WINDOW,
    RequestLimits,
)
from dkv._protocol.errors import InvalidRequestError
from dkv._protocol.frames import RequestMessage, UnreadableFrameError, read_message
from dkv._protocol.ops import OPERATIONS, named_arguments
from dkv._protocol.schema import RawOp
from dkv._protocol.txn import classify_txn, decode_txn
from dkv._protocol.validation import Validator
from dkv._release import CURRENT_RELEASE
from dkv._security.armor import decode_pem
from dkv._security.certificate import CERTIFICATE_PEM_LABEL, Certificate
from dkv._security.errors import CorruptFileError

# Accept every operation that the current release supports.
_VALIDATOR = Validator(RequestLimits(), CURRENT_RELEASE.level)
_MARGIN_MS = 500  # A long poll returns this long before the request's deadline.


class ReceivedOp(NamedTuple):
    """One operation of a message that a node received.

    Attributes:
        at_s: The monotonic time of arrival.
        node: The receiving node's name.
        client: The connection's routing id.
        arrival_order: Orders the messages across all nodes.
        message: The enclosing message.
        op_index: The operation's index in the message.
        group_size: How many operations, starting with this one, share a reply. It is 0 if this
            operation belongs to the group of an earlier operation.
    """

    at_s: float
    node: str
    client: bytes
    arrival_order: int
    message: RequestMessage
    op_index: int
    group_size: int

    @property
    def op(self) -> RawOp:
        """The operation in its wire form."""
        return self.message.ops[self.op_index]

    @property
    def name(self) -> str:
        """The operation's name, such as "put"."""
        return str(self.op[0])

    @property
    def arguments(self) -> dict[str, Any]:
        """The operation's arguments by name."""
        return named_arguments(self.op)

    @property
    def sequence(self) -> int:
        """The operation's sequence number in its session."""
        return self.message.first_sequence + self.op_index


class Violation(NamedTuple):
    """A violation of one of the rules that apply to every message."""

    rule: str
    message: str


class FakeReply(NamedTuple):
    """A reply in a form that test cases can modify.

    Attributes:
        results: One result per operation.
        errors: The errors, as `build_error` returns them.
        revision: The store's revision.
        extra: Additional fields to send after the results.
        delay_s: How long after the request's arrival to send the reply.
        id: Overrides the request's message id.
        op_index: Overrides the index of the first operation that the reply covers.
    """

    results: tuple[Any, ...] = ()
    errors: tuple[dict[str, Any], ...] | None = None
    revision: int = 0
    extra: tuple[Any, ...] = ()
    delay_s: float = 0.0
    id: int | None = None
    op_index: int | None = None


class OutgoingReply(NamedTuple):
    """A reply to send to `client` at time `due_s`. If set, `frames` are sent verbatim instead."""

    due_s: float
    client: bytes
    reply: tuple[Any, ...] = ()
    frames: tuple[bytes, ...] = ()


# A test case's hook for incoming operations. It returns the replies to send, which may be an empty
# list, or None to let the node process the operation normally.
Handler = Callable[[ReceivedOp], list[FakeReply] | None]


def build_error(code: str, applied: str = "no", leader: str = "", **extra: Any) -> dict[str, Any]:
    """Return an error in its wire form.

    Args:
        code: The error code. For a known code, `RULES` has the default retry hint and text.
        applied: Whether the request took effect: "no", "unknown" or "yes".
        leader: The leader hint.
        **extra: Wire fields to add or override, such as `retry`, `message` (the error text), or
            `op_index` (the index of the failed operation, unless the whole message failed).
    """
    known_code = CODE_BY_NAME.get(code)
    retry = RULES[known_code].retry if known_code is not None else "never"
    message = (
        RULES[known_code].message
        if known_code is not None
        else "simulated error from a newer version of dkv"
    )
    error = {"code": code, "applied": applied, "retry": retry, "leader": leader, "message": message}
    return {**error, **extra}


def _presents_certificate(auth: ReceivedOp, certificate: bytes) -> bool:
    """Return whether the request contains exactly this certificate, ignoring PEM comments."""
    try:
        presented = decode_pem(CERTIFICATE_PEM_LABEL, auth.arguments["certificate"], "authenticate")
    except CorruptFileError:
        return False
    return presented == decode_pem(CERTIFICATE_PEM_LABEL, certificate, "the certificate")


def _must_wait(request: ReceivedOp, reply: FakeReply, now_s: float) -> bool:
    """Return whether the request is a long poll that has no events and has not timed out."""
    if request.name != "watch" or reply.errors:
        return False
    events, *_ = reply.results[0]
    if events:
        return False
    arguments = request.arguments
    # `ttl_ms` is the message's timeout. A poll with no position to resume from (a revision or a
    # cursor) returns at once, so that the client learns the current position.
    wait_ms = min(arguments["wait_ms"], request.message.ttl_ms - _MARGIN_MS)
    return (
        bool(arguments["revision"] or arguments["cursor"])
        and now_s < request.at_s + wait_ms / 1_000
    )


class FakeNode:
    """One node of the fake cluster.

    Attributes:
        name: The node's name.
        store: The state shared by all nodes.
        certificate: The certificate that clients must present, or None to skip authentication.
        server_certificate: The certificate that the node presents, if any.
        forget_certificate_min_ops: If nonzero, the node forgets a client's certificate when the
            next message with at least this many operations arrives, and rejects that message.
        certificate_error: If set, every certificate is rejected with this error code.
        splits_reads: Whether each `get` operation in a message receives a separate reply.
        requests: All operations received so far.
        polls: The watch requests that are waiting for an event.
        messages: The routing id and message id of every message other than `authenticate`.
        violations: The rule violations found in individual messages.
        trace: A log of the node's traffic.
        client_keys: The public key of each connection. See `Harness.identify_clients`.
    """

    def __init__(
        self,
        name: str,
        store: FakeStore,
        certificate: bytes | None,
        handler: Handler,
        members: Callable[[], dict[str, Any]],
    ) -> None:
        self.name = name
        self.store = store
        self.certificate = certificate
        self.server_certificate: Certificate | None = None
        self._handler = handler
        self._members = members
        self.forget_certificate_min_ops = 0
        self.certificate_error = ""
        self.splits_reads = False
        self.requests: list[ReceivedOp] = []
        self.polls: list[ReceivedOp] = []
        self.messages: list[tuple[bytes, int]] = []
        self.violations: list[Violation] = []
        self.trace: list[transcript.TraceEntry] = []
        self._authenticated: set[bytes] = set()
        self._connections: set[bytes] = set()
        self.client_keys: dict[bytes, bytes] = {}
        self._required_key: bytes | None = None
        self._other_certificate_code = "certificate_refused"

    def require_certificate(self, certificate: Certificate, code: str) -> None:
        """Accept only this certificate from now on, and only on a connection with its key.

        Args:
            certificate: The client's renewed certificate.
            code: The error for other certificates: `certificate_expired`, or `denied` if revoked.
        """
        self.certificate = certificate.text
        self._required_key = certificate.curve_key
        self._other_certificate_code = code
        self._authenticated.clear()

    def _has_wrong_key(self, client: bytes) -> bool:
        return self._required_key not in (None, self.client_keys.get(client))

    def on_disconnect(self) -> None:
        """Record that all of the node's connections were closed."""
        self.polls.clear()

    def receive(
        self, client: bytes, frames: tuple[bytes, ...], now_s: float, arrival_order: int
    ) -> list[OutgoingReply]:
        """Return the replies and when to send them. `frames` are those after the routing id."""
        try:
            if len(frames) != 1:
                raise UnreadableFrameError
            message_id, message = read_message(frames[0])
        except UnreadableFrameError:
            reason = transcript.describe_malformed(frames)
            self._report_violation("C1", f"the client sent {reason}")
            self.log(now_s, f"received {reason}")
            return []
        try:
            if isinstance(message, InvalidRequestError):
                raise message
            self._validate(message, len(frames[0]))
        except InvalidRequestError as error:
            return [self._reject_invalid(client, message_id, error, now_s)]
        requests = [
            ReceivedOp(now_s, self.name, client, arrival_order, message, op_index, group_size)
            for op_index, group_size in self._group_operations(message)
        ]
        self.requests += requests
        for request in requests:
            self.log(now_s, transcript.describe_request(message, request.op_index))
        responses = self._dispatch(requests, len(frames[0]))
        return [self._schedule(request, reply) for request, reply in responses]

    def _validate(self, message: RequestMessage, size: int) -> None:
        """Raise `InvalidRequestError` where a real node would, and check the sequence window."""
        for op in message.ops:
            op_kind = _VALIDATOR.parse(op).kind
            if message.session and not op_kind.is_sequenced:
                reason = f"operation {op[0]} cannot be sent in a session; set `session` to 0"
                raise InvalidRequestError(CODE_BY_NAME["bad_request"], reason)
            if op[0] in ("txn", "read_txn"):
                is_alone = classify_txn(decode_txn(op[1], _VALIDATOR)).must_be_alone
                if is_alone and message.session and len(message.ops) > 1:
                    reason = (
                        "a transaction that contains a read or a key range "
                        "must be sent in its own message"
                    )
                    raise InvalidRequestError(CODE_BY_NAME["bad_request"], reason)
        if len(message.ops) > 1 and size > MAX_MESSAGE_BYTES:
            reason = (
                f"batch of {len(message.ops)} operations is too large ({size:,} "
                f"bytes, limit {MAX_MESSAGE_BYTES:,})"
            )
            raise InvalidRequestError(CODE_BY_NAME["too_large"], reason)
        # These sequence numbers are those of the message's first write, and of the oldest write
        # that the client may still retry.
        first = message.first_sequence
        lowest = message.lowest_sequence
        if message.session and not (
            1 <= lowest <= first and first + len(message.ops) - lowest <= SEQUENCE_WINDOW
        ):
            self._report_violation(
                "C6",
                f"the client sent a batch of {len(message.ops)} writes whose sequence numbers are "
                f"outside the allowed range (first={first}, lowest={lowest})",
            )

    def _group_operations(self, message: RequestMessage) -> list[tuple[int, int]]:
        """Return each operation's index and `group_size`.

        Adjacent writes share a reply, as do adjacent `get` operations of the same consistency.
        """

        def group_key(op_index: int) -> str | int:
            op = message.ops[op_index]
            if OPERATIONS[op[0]].route == "write":
                return "write"
            if op[0] == "get" and not self.splits_reads:
                return "serializable" if named_arguments(op)["serializable"] else "linearizable"
            return op_index

        groups = []
        for _key, indexes in groupby(range(len(message.ops)), group_key):
            first, *others = indexes
            groups += [(first, 1 + len(others)), *((op_index, 0) for op_index in others)]
        return groups

    def _reject_invalid(
        self, client: bytes, message_id: int, error: InvalidRequestError, now_s: float
    ) -> OutgoingReply:
        """Record an invalid message, and reply with the explanation that a real node would give."""
        self._report_violation("C3", error.message)
        self.log(now_s, f"received invalid message {message_id}: {error.message}")
        rejection = build_error(error.code.name.lower(), message=error.message)
        self.log(now_s, transcript.describe_reply((message_id, 0, (rejection,), 0, ())))
        return OutgoingReply(now_s, client, (message_id, 0, (rejection,), 0, ()))

    def _report_violation(self, rule: str, message: str) -> None:
        self.violations.append(Violation(rule, message))

    def log(self, at_s: float, message: str) -> None:
        """Append a line to the trace."""
        self.trace.append(transcript.TraceEntry(at_s, self.name, message))

    def _dispatch(
        self, requests: list[ReceivedOp], size: int
    ) -> list[tuple[ReceivedOp, FakeReply]]:
        head = requests[0]
        client = head.client
        is_authentication = len(requests) == 1 and head.name == "authenticate"
        if not is_authentication:
            self.messages.append((client, head.message.id))
        if self.certificate is not None:
            self._check_authentication_rules(client, is_authentication, size)
            if not is_authentication and 0 < self.forget_certificate_min_ops <= len(requests):
                self._authenticated.discard(client)
                self.forget_certificate_min_ops = 0
            if not is_authentication and client not in self._authenticated:
                is_revoked = self._other_certificate_code == "denied" and self._has_wrong_key(
                    client
                )
                code = "denied" if is_revoked else "certificate_required"
                return [(head, FakeReply(errors=(build_error(code),), op_index=0))]
        if is_authentication:
            return [(head, self._authenticate(head))]
        responses: list[tuple[ReceivedOp, FakeReply]] = []
        for request in requests:
            if not request.group_size:
                continue
            replies = self._handler(request)
            if replies is None:
                replies = [self.process(request)]
                if _must_wait(request, replies[0], request.at_s):
                    self.polls.append(request)
                    continue
            if not replies:
                self.log(
                    request.at_s,
                    f"withheld the reply to message {request.message.id}[{request.op_index}]",
                )
            responses += [(request, reply) for reply in replies]
        return responses

    def _check_authentication_rules(
        self, client: bytes, is_authentication: bool, size: int
    ) -> None:
        if client not in self._connections and not is_authentication:
            self._report_violation(
                "C4",
                "the client did not present its certificate in the first message of a connection",
            )
        if is_authentication and size > MAX_UNAUTHENTICATED_MESSAGE_BYTES:
            self._report_violation(
                "C4",
                f"the authentication (`authenticate`) request is too large ({size:,} bytes, limit "
                f"{MAX_UNAUTHENTICATED_MESSAGE_BYTES:,})",
            )
        self._connections.add(client)

    def _authenticate(self, request: ReceivedOp) -> FakeReply:
        if self.certificate_error:
            return FakeReply(errors=(build_error(self.certificate_error),))
        if self.certificate is not None and not _presents_certificate(request, self.certificate):
            return FakeReply(errors=(build_error(self._other_certificate_code),))
        if self._has_wrong_key(request.client):
            return FakeReply(errors=(build_error("certificate_refused"),))
        self._authenticated.add(request.client)
        result: dict[str, Any] = {"name": "app", "role": "client", "not_after": 2**33}
        if self.server_certificate is not None:
            result["server_certificate"] = self.server_certificate.text
        return FakeReply((result,))

    def process(self, request: ReceivedOp) -> FakeReply:
        """Execute the request's group of operations, and return the reply of a healthy node."""
        if request.name == "members":
            return FakeReply(({"node": self.name, **self._members()},))
        if request.name == "status":
            return FakeReply(({"node": {"name": self.name}},))
        if request.name == "watch_cancel":
            poll = request.client, request.arguments["id"]
            count = len(self.polls)
            self.polls[:] = [
                other for other in self.polls if (other.client, other.message.id) != poll
            ]
            return FakeReply((len(self.polls) < count,))
        ops = request.message.ops[request.op_index : request.op_index + request.group_size]
        try:
            outcomes = self.store.process(request.message, ops, request.at_s)
        except MessageRejectedError as rejection:
            return FakeReply(errors=(build_error(rejection.code),), revision=self.store.revision)
        errors = tuple(
            build_error(result.code, op_index=op_index, **result.extra)
            for op_index, result in enumerate(outcomes, request.op_index)
            if isinstance(result, OperationRejectedError)
        )
        results = tuple(
            None if isinstance(result, OperationRejectedError) else result for result in outcomes
        )
        # The reply to a serializable read also reports the node's lag in milliseconds.
        extra = (1,) if request.arguments.get("serializable") else ()
        return FakeReply(results, errors or None, self.store.revision, extra)

    def complete_polls(self, now_s: float) -> list[OutgoingReply]:
        """Return the replies to the long polls that now have events or have timed out."""
        outgoing = []
        for poll in list(self.polls):
            reply = self.process(poll)
            if not _must_wait(poll, reply, now_s):
                self.polls.remove(poll)
                outgoing.append(self._schedule(poll, reply._replace(delay_s=now_s - poll.at_s)))
        return outgoing

    def _schedule(self, request: ReceivedOp, reply: FakeReply) -> OutgoingReply:
        message_id = request.message.id if reply.id is None else reply.id
        op_index = request.op_index if reply.op_index is None else reply.op_index
        results = reply.results
        errors = reply.errors
        is_partial = reply.op_index is None and request.group_size < len(request.message.ops)
        if errors and not results and is_partial:
            # The rest of the message may have been executed, so reject only this group.
            results = (None,) * request.group_size
            errors = tuple(
                {**errors[0], "op_index": op_index + n} for n in range(request.group_size)
            )
        fields = (message_id, op_index, errors, reply.revision, results, *reply.extra)
        self.log(request.at_s + reply.delay_s, transcript.describe_reply(fields))
        return OutgoingReply(request.at_s + reply.delay_s, request.client, fields)
