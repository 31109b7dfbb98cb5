"""One connection of the load generator, with its sessions and in-flight messages.

Operations are not retried. A rejected, lost or timed-out operation is counted under its error code.

Writes are sent in sessions. A session may have only a limited window of sequence numbers in flight,
so a busy connection uses several sessions.
"""

import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any, NamedTuple

import zmq
from zmq.backend import Socket as Backend

from dkv._errors import Code, RequestError, parse_error
from dkv._limits import MS
from dkv._protocol.frames import Reply, pack_message, read_replies
from dkv.client._engine.node_socket import NodeSocket
from dkv.client._engine.session import SessionSequence
from dkv_services.check.bench.latency import LatencyHistogram
from dkv_services.check.bench.template import OperationTemplate

_get_id = attrgetter("id")
_NOBLOCK = int(zmq.NOBLOCK)
_BACKOFF_US = 20 * MS  # The pause after a retryable error.
_OPEN_SESSION_RETRY_US = 1_000 * MS
_GRACE_US = 250 * MS  # A node may reply right at the deadline, and the reply takes time to arrive.
_SESSION_ERRORS = frozenset((Code.SESSION_LOST, Code.STALE_SEQUENCE))
# A session's window starts at its oldest unanswered write, so one slow reply keeps the window from
# advancing. Using only half of the window leaves room for further writes in the meantime.
MAX_IN_FLIGHT_PER_SESSION = 512


class LoadOperation(NamedTuple):
    """A `put` or `get` operation on one key."""

    is_put: bool
    key: bytes


class Load(NamedTuple):
    """The operations to send.

    Attributes:
        next_operation: Returns the next operation, or None if there are no more.
        on_failure: Receives each operation that failed or could not be sent.
        put: The pre-encoded `put` operation.
        get: The pre-encoded `get` operation.
        value_bytes: The size of each value.
        batch_size: The maximum number of operations per message.
        ttl_ms: The request timeout.
    """

    next_operation: Callable[[], LoadOperation | None]
    on_failure: Callable[[LoadOperation], None]
    put: OperationTemplate
    get: OperationTemplate
    value_bytes: int
    batch_size: int
    ttl_ms: int


class PendingMessage:
    """A message in flight. Each entry of `keys` is set to None when its operation completes."""

    __slots__ = ("first_sequence", "is_put", "keys", "remaining", "sent_us", "session")

    def __init__(
        self, is_put: bool, keys: list[bytes], session: SessionSequence | None, first_sequence: int
    ) -> None:
        self.is_put = is_put
        self.session = session
        self.first_sequence = first_sequence
        self.keys: list[bytes | None] = [*keys]
        self.remaining = len(keys)
        self.sent_us = now_us()


class _ControlRequest(NamedTuple):
    name: str
    session_index: int


@dataclass
class LoadCounts:
    """Statistics shared by all connections.

    Attributes:
        puts: The latencies of successful `put` operations in the benchmark's current phase, such as
            the warm-up.
        gets: The same for `get` operations.
        errors: The number of failed operations by error code.
        unknown_puts: The number of failed `put` operations that may have been applied.
        late_replies: The number of replies that arrived after their deadline.
        fatal_error: An error that every further message would also get, which stops the run.
    """

    puts: LatencyHistogram = field(default_factory=LatencyHistogram)
    gets: LatencyHistogram = field(default_factory=LatencyHistogram)
    errors: Counter[str] = field(default_factory=Counter)
    unknown_puts: int = 0
    late_replies: int = 0
    fatal_error: RequestError | None = None


def now_us() -> int:
    """Return the monotonic time in microseconds."""
    return time.perf_counter_ns() // 1_000


class LoadConnection:
    """Keeps a fixed number of operations in flight to one node.

    Attributes:
        capacity: How many more operations may be sent. It is always 0 for a connection that only
            polls the member list.
        is_connected: Whether the handshake has completed.
        disconnected_us: When the connection was last lost.
        down_reason: Why the connection was lost or could not be established.
        target: The desired address. Sending pauses while it differs from `address`.
        move_requested_us: When `target` was last changed.
        members: The latest response to `request_members`.
    """

    def __init__(
        self,
        connect: Callable[[str], NodeSocket],
        address: str,
        certificate: bytes,
        load: Load,
        counts: LoadCounts,
        capacity: int,
        sessions: int,
    ) -> None:
        self.capacity = capacity
        self.is_connected = False
        self.disconnected_us = now_us()
        self.down_reason = "connection timed out"
        self.target = address
        self.move_requested_us = 0
        self.members: dict[str, Any] | None = None
        self._connect = connect
        self._certificate = certificate
        self._load = load
        self._counts = counts
        self._socket = connect(address)
        # Both dictionaries are keyed by message id.
        self._pending: dict[int, PendingMessage] = {}
        self._control_requests: dict[int, _ControlRequest] = {}
        self._sessions = [SessionSequence() for _ in range(sessions)]
        self._sessions_requested_us = 0
        self._session_index = 0
        self._message_id = 0
        self._paused_until_us = 0

    @property
    def address(self) -> str:
        """The current node's address."""
        return self._socket.address

    @property
    def socket(self) -> zmq.Socket[bytes]:
        """The ZeroMQ socket to poll for replies."""
        return self._socket.socket

    @property
    def in_flight(self) -> int:
        """The number of operations that await a reply."""
        return sum(pending.remaining for pending in self._pending.values())

    @property
    def is_ready(self) -> bool:
        """Whether it is connected, and all its sessions are open."""
        return self.is_connected and all(map(_get_id, self._sessions))

    @property
    def has_sessions(self) -> bool:
        """Whether any session is open."""
        return any(s.id for s in self._sessions)

    # -- sending ---------------------------------------------------------------------------------
    def fill(self) -> None:
        """Send as many operations as `capacity` allows."""
        while self.capacity and self._may_send():
            operations = self._take_operations(min(self.capacity, self._load.batch_size))
            puts: list[bytes] = []
            gets: list[bytes] = []
            for is_put, key in operations:
                (puts if is_put else gets).append(key)
            if not operations or not (
                self._send_batch(True, puts) and self._send_batch(False, gets)
            ):
                return

    def _may_send(self) -> bool:
        if not self.is_connected or self.target != self.address:
            return False
        if self._paused_until_us:
            if now_us() < self._paused_until_us:
                return False
            self._paused_until_us = 0
        return all(map(_get_id, self._sessions))

    def _take_operations(self, count: int) -> list[LoadOperation]:
        """Return up to `count` operations from the load."""
        next_operation = self._load.next_operation
        operations = []
        for _ in range(count):
            operation = next_operation()
            if operation is None:
                break
            operations.append(operation)
        return operations

    def _send_batch(self, is_put: bool, keys: list[bytes]) -> bool:
        """Send operations of one kind as a message. Returns False if that is not possible now."""
        if not keys:
            return True
        session, first_sequence = (
            self._allocate_sequences(len(keys)) if is_put and self._sessions else (None, 0)
        )
        # The header also carries the lowest sequence number that still awaits a reply.
        session_id = session.id if session else 0
        lowest = session.lowest_sequence if session else 0
        self._message_id += 1
        op = self._load.put if is_put else self._load.get
        frame = op.build_message(
            self._message_id, session_id, first_sequence, lowest, self._load.ttl_ms, keys
        )
        pending = PendingMessage(is_put, keys, session, first_sequence)
        self.capacity -= len(keys)
        fits_window = first_sequence or not is_put or not self._sessions
        if fits_window and self._send(frame):
            self._pending[self._message_id] = pending
            return True
        self._abandon(pending)
        if fits_window:
            self._paused_until_us = now_us() + _BACKOFF_US
        return False

    def _allocate_sequences(self, count: int) -> tuple[SessionSequence | None, int]:
        """Reserve `count` sequence numbers, using the sessions in round-robin order.

        Returns:
            The session and the first number, or (None, 0) if every session's window is full.
        """
        for _ in self._sessions:
            self._session_index = (self._session_index + 1) % len(self._sessions)
            first_sequence = self._sessions[self._session_index].allocate(count, now_us=0)
            if first_sequence:
                return self._sessions[self._session_index], first_sequence
        return None, 0

    def _send(self, frame: bytes) -> bool:
        """Send a message. Returns False if the socket is full."""
        try:
            # Calling pyzmq's backend class directly avoids the overhead of its Python wrapper.
            Backend.send(self._socket.socket, frame, _NOBLOCK)
        except zmq.Again:
            return False
        return True

    def _send_control(self, name: str, *arguments: Any, session_index: int = 0) -> None:
        """Send an operation that is not part of the measured load."""
        self._message_id += 1
        self._control_requests[self._message_id] = _ControlRequest(name, session_index)
        self._send(pack_message(self._message_id, ((name, *arguments),)))

    def request_members(self) -> None:
        """Request the member list and the leader. The response is stored in `members`."""
        if self.is_connected:
            self._send_control("members")

    # -- replies ---------------------------------------------------------------------------------
    def read_one(self) -> None:
        """Read one frame after a poll has reported the socket as readable."""
        self.receive(Backend.recv(self._socket.socket, _NOBLOCK))

    def read(self) -> None:
        """Read all replies that have arrived."""
        for frame in self._socket.replies():
            self.receive(frame)

    def receive(self, frame: bytes) -> None:
        """Handle a message from the node."""
        try:
            replies = read_replies(frame)
            for reply in replies:
                if reply.is_notice:
                    continue  # Messages are never resent, so there is no timeout to restart.
                pending = self._pending.get(reply.id)
                if pending is None:
                    self._handle_control_reply(reply)
                else:
                    self._handle_reply(pending, reply)
        except ValueError, TypeError, LookupError, AttributeError:
            replies = []
        if not replies:
            self._counts.errors["not_understood"] += 1

    def _handle_reply(self, pending: PendingMessage, reply: Reply) -> None:
        """Validate the results in a reply and record their latency."""
        if reply.errors:
            self._handle_error_reply(pending, reply)
            return
        results = reply.results
        load = self._load
        # `put` must return its revision, and `get` a value of the size that the benchmark writes.
        succeeded = 0
        for result in results:
            if pending.is_put:
                succeeded += result >= 1
            elif result is not None:
                value = result[0]
                succeeded += len(value) == load.value_bytes
        if succeeded < len(results):
            self._counts.errors["wrong_answer"] += len(results) - succeeded
        latencies = self._counts.puts if pending.is_put else self._counts.gets
        latencies.add(now_us() - pending.sent_us, succeeded)
        self._complete(reply.id, pending, reply.op_index, len(results))

    def _complete(self, message_id: int, pending: PendingMessage, index: int, count: int) -> None:
        """Mark `count` operations of a message as complete, starting at `index`."""
        self.capacity += count
        pending.remaining -= count
        if pending.remaining:
            pending.keys[index : index + count] = [None] * count
            return
        del self._pending[message_id]
        if pending.session is not None:
            pending.session.release(pending.first_sequence)

    def _handle_error_reply(self, pending: PendingMessage, reply: Reply) -> None:
        """Handle a reply with errors.

        An error's "op_index" is the index of the failed operation. An error without that field
        applies to the whole message.
        """
        for fields in reply.errors or ():
            error = parse_error(fields)
            index = fields.get("op_index")
            keys = [k for k in pending.keys if k] if index is None else [pending.keys[index]]
            self._counts.errors[error.name] += len(keys)
            if pending.is_put and error.applied != "no":
                self._counts.unknown_puts += len(keys)
            for key in keys:
                if key is not None:
                    self._load.on_failure(LoadOperation(pending.is_put, key))
            self._recover(error, pending.session)
        if reply.results:
            latencies = self._counts.puts if pending.is_put else self._counts.gets
            succeeded = len(reply.results) - len(reply.errors or ())
            latencies.add(now_us() - pending.sent_us, succeeded)
        self._complete(reply.id, pending, reply.op_index, len(reply.results) or pending.remaining)

    def _recover(self, error: RequestError, session: SessionSequence | None) -> None:
        """React to an error: authenticate again, replace the session, back off, or stop the run."""
        if error.code is Code.CERTIFICATE_REQUIRED:
            self._authenticate()
        elif error.code is Code.SESSION_LOST and session in self._sessions:
            self._sessions[self._sessions.index(session)] = SessionSequence()
            self._sessions_requested_us = 0
        elif error.retry != "never":
            self._paused_until_us = now_us() + _BACKOFF_US
        elif error.code not in _SESSION_ERRORS:
            self._counts.fatal_error = self._counts.fatal_error or error

    def _handle_control_reply(self, reply: Reply) -> None:
        """Handle the reply to a control request, or count a late reply."""
        name, session_index = self._control_requests.pop(reply.id, ("", 0))
        error = parse_error(reply.errors[0]) if reply.errors else None
        if not name:
            self._counts.late_replies += 1
        elif error is not None:
            if name == "authenticate" or (
                name == "open_session"
                and (error.retry == "never" or error.code is Code.TOO_MANY_SESSIONS)
            ):
                self._counts.fatal_error = self._counts.fatal_error or error
        elif name == "open_session" and not self._sessions[session_index].id:
            session, ttl_ms = reply.results[0][:2]
            self._sessions[session_index].begin(session, ttl_ms * MS, now_us=0)
        elif name == "members":
            self.members = reply.results[0]
        elif name == "close_session":
            self._sessions[session_index].id = 0

    # -- lost messages ---------------------------------------------------------------------------
    def _abandon(self, pending: PendingMessage) -> None:
        """Release a message's capacity, and report its remaining operations as failed."""
        self.capacity += pending.remaining
        if pending.session is not None:
            pending.session.release(pending.first_sequence)
        for key in pending.keys:
            if key is not None:
                self._load.on_failure(LoadOperation(pending.is_put, key))

    def _fail_messages(self, message_ids: list[int], code: Code) -> None:
        for message_id in message_ids:
            pending = self._pending.pop(message_id)
            self._abandon(pending)
            self._counts.errors[code.name.lower()] += pending.remaining
            if pending.is_put:
                self._counts.unknown_puts += pending.remaining

    def maintain(self, at_us: int) -> None:
        """Handle changes of the connection, messages past their deadline, and missing sessions."""
        if self._socket.has_events():
            self.read()  # Replies that arrived before a disconnect still count.
            for is_connected, reason in self._socket.poll_events(at_us):
                if is_connected:
                    self._on_connect()
                else:
                    self._on_disconnect(at_us, reason)
        self._socket.maintain(at_us)
        limit_us = at_us - self._load.ttl_ms * MS - _GRACE_US
        expired = [
            message_id
            for message_id, pending in self._pending.items()
            if pending.sent_us <= limit_us
        ]
        self._fail_messages(expired, Code.TIMEOUT)
        if self.is_connected and at_us - self._sessions_requested_us > _OPEN_SESSION_RETRY_US:
            self._open_sessions(at_us)

    def _on_connect(self) -> None:
        self.is_connected = True
        self._sessions_requested_us = 0
        self._authenticate()

    def _on_disconnect(self, at_us: int, reason: str) -> None:
        self.down_reason = reason
        if self.is_connected:
            self.is_connected = False
            self.disconnected_us = at_us
            self._fail_messages(list(self._pending), Code.CONNECTION_LOST)

    def _authenticate(self) -> None:
        if self._certificate:
            self._send_control("authenticate", self._certificate)

    def _open_sessions(self, at_us: int) -> None:
        self._sessions_requested_us = at_us
        for session_index, session in enumerate(self._sessions):
            if not session.id:
                self._send_control("open_session", session_index=session_index)

    def close_sessions(self) -> bool:
        """Ask the node to close the sessions. Returns whether any are open."""
        for session_index, session in enumerate(self._sessions):
            if session.id and self.is_connected:
                self._send_control("close_session", session.id, session_index=session_index)
        return self.is_connected and self.has_sessions

    # -- moving to another node ------------------------------------------------------------------
    def move(self, at_us: int) -> None:
        """Connect to `target`. Operations that are still pending are lost."""
        self._fail_messages(list(self._pending), Code.CONNECTION_LOST)
        self._socket.close()
        self._socket = self._connect(self.target)
        self.is_connected = False
        self.disconnected_us = at_us
