"""Client calls, and the groups in which they are batched into messages.

Calls of the same kind that are ready at the same time form a group. A group is sent, timed and
retried as a unit (`retries.py`), but each of its calls gets its own result or error.

Most writes are sequenced: they carry sequence numbers of the client's session, by which the cluster
deduplicates retries (Raft thesis §6.3).
"""

from collections.abc import Callable
from typing import Any

from msgspec import Struct

from dkv._errors import RequestError
from dkv._limits import (
    KIB,
    MAX_REQUEST_TTL_MS,
    MS,
    NEVER_US,
)
from dkv._packing import new_packer, pack_array_header
from dkv._protocol.frames import PROTOCOL_VERSION
from dkv._protocol.ops import CLASSES, OPERATIONS
from dkv._protocol.schema import BuiltInRole

# A group is full at this many calls or bytes, and a larger operation starts a group of its own. A
# node handles this much in one event loop iteration; larger messages would delay other clients.
MAX_GROUP_CALLS = 256
MAX_GROUP_BYTES = 64 * KIB


# Values of `CallGroup.location` for a group that is not in flight.
QUEUED = -1  # Waiting for a session, or until the session has fewer writes in flight.
READY = -2  # Waiting for the next flush.
PAUSED = -3  # Waiting for a backoff timer, or for a new connection.

# The kinds of calls. A node rejects all writes of a message together, so only calls that would be
# rejected for the same reasons may share a message. For example, PUTS are rejected if the disk is
# full, unlike other WRITES, and ACCESS changes need the admin role. UNBATCHED calls are sent alone.
# The replies to EARLY_READS may lie unread while the application is busy (`early_read.py`).
PUTS = "puts"
WRITES = "writes"
READS = "reads"
EARLY_READS = "early reads"
ACCESS = "access"
UNBATCHED = ""
_WRITES = [op for op in OPERATIONS.values() if op.is_sequenced and op.role == BuiltInRole.WRITER]
_KIND_BY_OPERATION = {op.name: PUTS if op.needs_space else WRITES for op in _WRITES}
_KIND_BY_OPERATION |= {
    op.name: READS
    for op in OPERATIONS.values()
    if op.route == "read" and op.role == BuiltInRole.READER
}
_KIND_BY_OPERATION |= {
    "lease_renew": "renewals",
    "txn": UNBATCHED,
    "copy": UNBATCHED,
    "watch": UNBATCHED,
}
# These operations are not deduplicated, but executing them twice is harmless. At worst, a repeated
# `open_session` leaves an unused session, which expires.
_SAFE_TO_REPEAT = frozenset(
    ("open_session", "keep_alive", "close_session", "join", "lease_renew", "access_token_key")
)
# Where the reads of keys have their argument `serializable` on the wire. Maintenance reads, such as
# backups, are left out so that they do not all burden the leader.
_SERIALIZABLE_POSITIONS = {
    name: 1 + CLASSES[name].__struct_fields__.index("serializable")
    for name in ("get", "list", "read_txn")
}

# An error as a node sends it (docs/protocol.md). `parse_error` converts it.
ErrorFields = dict[str, Any]


class CallResult(Struct, frozen=True):
    """A node's response to one successful call.

    Attributes:
        result: The operation's raw result, as docs/protocol.md describes it.
        revision: The store's revision when the node responded.
        node: The node's name.
        first_change: For a part of a transaction, the number of changes that precede it.
    """

    result: Any
    revision: int
    node: str
    first_change: int = 0


# Receives either the result or the error of a call.
DoneCallback = Callable[[CallResult | None, RequestError | None], None]
# Receives a result, and returns whether more will follow.
PushCallback = Callable[[CallResult], bool]

_pack = new_packer()
# A message is a msgpack array of 7 fields, of 10 if it is sent on behalf of another user, and of 11
# if it is a witnessed read.
_MESSAGE_START = pack_array_header(7)
_DELEGATED_MESSAGE_START = pack_array_header(10)
_WITNESSED_MESSAGE_START = pack_array_header(11)
_NO_USER = _pack("") + _pack(0) + _pack(b"")


class Call:
    """One operation that the application has started.

    Args:
        op: The operation in wire form: its name, followed by its arguments.
        done: Receives the outcome. The attribute becomes None when the call is complete.
        deadline_us: The monotonic time at which the call times out.
        pinned_endpoint: The id of the only endpoint to use, or None for any.
        kind: Which calls may share its message. By default, the operation's name decides.
        wait_us: How long the node may hold a long poll. This extends the deadline.
        timeout_us: The timeout from which the deadline was computed, for error messages.

    Attributes:
        barrier: The barrier that the call waits for, or 0 for none.
        on_push: If set, it sees each result first, and returns whether that is a push: a result
            after which the call stays pending. `done` receives only the last result. Like `done`,
            it is cleared on completion, because its owner usually refers back to the call.
    """

    __slots__ = (
        "__weakref__",
        "barrier",
        "deadline_us",
        "done",
        "group",
        "kind",
        "name",
        "on_push",
        "packed",
        "pinned_endpoint",
        "prefers_leader",
        "timeout_us",
        "wait_us",
    )

    def __init__(
        self,
        op: tuple[Any, ...],
        done: DoneCallback,
        deadline_us: int,
        pinned_endpoint: int | None = None,
        kind: str | None = None,
        wait_us: int = 0,
        timeout_us: int = 0,
    ) -> None:
        self.name: str = op[0]
        self.packed: bytes = _pack(op)
        self.prefers_leader = self.name == "watch" or _is_linearizable_key_read(op)
        if kind is None:
            kind = (
                _KIND_BY_OPERATION.get(self.name, UNBATCHED)
                if pinned_endpoint is None
                else UNBATCHED
            )
        self.kind = kind
        self.wait_us = wait_us
        self.timeout_us = timeout_us
        self.done: DoneCallback | None = done
        self.on_push: PushCallback | None = None
        self.deadline_us = deadline_us + wait_us
        self.pinned_endpoint = pinned_endpoint
        self.group: CallGroup | None = None
        self.barrier = 0

    def hold_back(self, barrier: int) -> None:
        """Wait for a barrier (`session.py`), and share a message only with calls that do so too."""
        self.barrier = barrier
        if self.kind != UNBATCHED:
            self.kind = f"{self.kind} after {barrier}"


def _is_linearizable_key_read(op: tuple[Any, ...]) -> bool:
    """Return whether an operation in wire form is a linearizable `get`, `list` or `read_txn`."""
    position = _SERIALIZABLE_POSITIONS.get(op[0])
    return position is not None and (position >= len(op) or not op[position])


class CallGroup:
    """Calls that share a message, and the state of the attempts to send that message.

    Args:
        name: The name of the first operation.
        kind: The kind of all calls in the group.
        pinned_endpoint: The id of the only endpoint to use, or None for any.

    Attributes:
        is_retry_safe: Whether the group may be resent even if an attempt may have been executed.
        pending_count: The number of calls that have not completed.
        size: The total size of the encoded operations, in bytes.
        deadline_us: The earliest deadline of the calls.
        last_deadline_us: The latest deadline of the calls.
        session: The id of the session to which the sequence numbers belong.
        first_sequence: The sequence number of the first write, or 0 if none is assigned.
        location: The id of the endpoint where the group is in flight, or QUEUED, READY or PAUSED.
        failed_endpoints: The endpoints that could not serve the latest attempts, oldest first.
        immediate_retries: The number of retries after session or authentication errors.
        limited_attempts: The number of rejections with errors that are retried only a few times.
        message_ids: The ids of the attempts that may still get a response.
        missing_results: How many operations of the last attempt still lack a response.
        sent_bytes: The size of the last attempt's message.
        sent_us: When the last attempt was sent.
        retry_at_us: When the current attempt times out, or the current pause is over.
        maybe_applied: Whether an earlier attempt may have been executed.
        has_pushed: Whether the group's call has received a push (see `Call.on_push`).
        rejection: The most recent rejection, which is reported if the calls time out.
        wake_us: When the group's timer is due.
    """

    __slots__ = (
        "attempt_count",
        "calls",
        "deadline_us",
        "failed_endpoints",
        "first_sequence",
        "has_pushed",
        "immediate_retries",
        "is_retry_safe",
        "is_write",
        "kind",
        "last_deadline_us",
        "limited_attempts",
        "location",
        "maybe_applied",
        "message_ids",
        "missing_results",
        "needs_session",
        "pending_count",
        "pinned_endpoint",
        "rejection",
        "retry_at_us",
        "sent_bytes",
        "sent_us",
        "session",
        "size",
        "wake_us",
    )

    def __init__(
        self, name: str, kind: str = UNBATCHED, pinned_endpoint: int | None = None
    ) -> None:
        operation = OPERATIONS[name]
        self.kind = kind
        self.pinned_endpoint = pinned_endpoint
        # The number of sessions is limited, and an attacker with a stolen certificate may have
        # opened them all. Revoking that certificate must still work, so it uses no session. Retries
        # are safe anyway, because a revocation is idempotent.
        self.needs_session = operation.is_sequenced and name != "access_revoke"
        self.is_write = operation.is_mutation
        self.is_retry_safe = (
            operation.is_sequenced or not operation.is_mutation or name in _SAFE_TO_REPEAT
        )
        self.calls: list[Call] = []
        self.pending_count = 0
        self.size = 0
        self.deadline_us = NEVER_US
        self.last_deadline_us = 0
        self.session = 0
        self.first_sequence = 0
        self.location = READY
        self.failed_endpoints: tuple[int, ...] = ()
        self.attempt_count = 0
        self.immediate_retries = 0
        self.limited_attempts = 0
        self.message_ids: list[int] = []
        self.missing_results = 0
        self.sent_bytes = 0
        self.sent_us = 0
        self.retry_at_us = 0
        self.maybe_applied = False
        self.has_pushed = False
        self.rejection: ErrorFields | None = None
        self.wake_us = NEVER_US

    @property
    def is_in_flight(self) -> bool:
        """Whether the group has been sent and is waiting for a response."""
        return self.location >= 0

    @property
    def may_be_witnessed(self) -> bool:
        """Whether this is a single, small, linearizable read of keys that has not been sent yet."""
        return (
            self.kind in (READS, EARLY_READS)
            and len(self.calls) == 1
            and self.calls[0].prefers_leader
            and not self.attempt_count
            and self.size < MAX_GROUP_BYTES  # Testimonies must not take it past a limit.
        )

    def add(self, call: Call) -> bool:
        """Add a call, or return False if the group is full. The first call always fits."""
        calls = self.calls
        size = len(call.packed)
        if calls and (
            self.size >= MAX_GROUP_BYTES or size >= MAX_GROUP_BYTES or len(calls) >= MAX_GROUP_CALLS
        ):
            return False
        calls.append(call)
        call.group = self
        self.pending_count += 1
        self.size += size
        deadline_us = call.deadline_us
        if deadline_us > self.last_deadline_us:
            self.last_deadline_us = deadline_us
        if deadline_us < self.deadline_us:
            self.deadline_us = deadline_us
        return True

    def pending_calls(self) -> list[Call]:
        """Return the calls that have not completed."""
        return [call for call in self.calls if call.done is not None]

    def record_failure(self, endpoint: int) -> None:
        """Make an endpoint the last choice for the next attempt."""
        others = (i for i in self.failed_endpoints if i != endpoint)
        self.failed_endpoints = (*others, endpoint)

    def drop_completed(self) -> None:
        """Leave completed calls out of the next message.

        A write's sequence number follows from its position in the message, so this renumbers the
        remaining writes. It is not allowed if an earlier attempt may have been executed, because
        the cluster would no longer recognize the retried writes.
        """
        if self.pending_count < len(self.calls):
            self.calls = self.pending_calls()

    def encode(
        self,
        message_id: int,
        lowest_sequence: int,
        now_us: int,
        user: bytes = b"",
        testimonies: bytes = b"",
    ) -> bytes:
        """Build the message from the already encoded operations.

        Args:
            message_id: The id that the replies will carry.
            lowest_sequence: The session's lowest sequence number that awaits a response.
            now_us: The monotonic time.
            user: The encoded identity of the user on whose behalf the message is sent (see
                `Engine.act_for`), or empty bytes.
            testimonies: The expected answers of a read's witnesses, or empty bytes.
        """
        ttl_ms = min(max((self.last_deadline_us - now_us) // MS, 1), MAX_REQUEST_TTL_MS)
        header: bytes = _pack(
            (
                PROTOCOL_VERSION,
                message_id,
                self.session,
                self.first_sequence,
                lowest_sequence,
                ttl_ms,
            )
        )
        packed = [call.packed for call in self.calls]
        # `header` was packed as an array of six fields, with the field count in its first byte.
        # Replace that byte with one that counts all fields of the message.
        start = _DELEGATED_MESSAGE_START if user else _MESSAGE_START
        end = user
        if testimonies:
            start = _WITNESSED_MESSAGE_START
            end = (user or _NO_USER) + _pack(testimonies)
        return b"".join((start, header[1:], pack_array_header(len(packed)), *packed, end))
