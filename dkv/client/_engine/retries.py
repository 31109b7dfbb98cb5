"""The client's retry and failover logic, without sockets or a clock.

Calls are batched into groups, and each group is sent as one message (`grouping.py`). Nothing is
sent before `flush`, so calls that start together share as few messages as possible. A message of
writes is resent unchanged until it gets a response or all its calls have completed. A message of
reads is resent with only the reads that still lack a result.

Most writes carry sequence numbers of a session, so the cluster can deduplicate them (`session.py`).
These rules combine several attempts into one outcome:

- A write fails with `Rejected` only if every attempt was definitely rejected. If any attempt timed
  out, lost its connection or had an unknown outcome, the write fails with `Uncertain`, unless a
  later attempt returns its result. An error for that individual write, such as a failed condition,
  also counts as its result.
- A write without a session is resent only after a definite rejection, unless repeating it is
  harmless.
- Writes get new sequence numbers only if they certainly had no effect under the old numbers.

An attempt times out only if its node shows no progress: it has sent neither a progress notice for
the message, nor a notice or reply for an earlier one, behind which this message may be queued.

Client and node exchange certificates in an `authenticate` operation, and a connection carries no
other request until both are accepted. This is repeated if the node forgets the client's
certificate, or the client reloads its files.

The reply to a witnessed read is held back until its witnesses have answered (`witnesses.py`). If
they are late, the read is resent as a plain one, and the first valid reply completes it.

A node's error has two hints. `applied` is "no" if the request certainly had no effect. `retry` is
"never", "same" (on the same node), "other" (on another node) or "later". `Code.CONNECTION_LOST`
marks the errors that the client creates itself when it gets no response.
"""

import math
from collections.abc import Callable, Iterable
from functools import partial
from random import Random
from typing import NamedTuple, Protocol

from dkv._access_advice import complete_advice
from dkv._errors import (
    Applied,
    Code,
    Invalid,
    Rejected,
    RequestError,
    Unavailable,
    Uncertain,
    parse_error,
    request_error,
)
from dkv._limits import (
    KIB,
    MAX_VALUE_BYTES,
    MIB,
    MS,
    NEVER_US,
    PROGRESS_NOTICE_INTERVAL_US,
    SECOND,
    RequestLimits,
)
from dkv._protocol import ops
from dkv._protocol.frames import Reply, pack_message, read_replies
from dkv._protocol.results import OpenSessionResult
from dkv._protocol.schema import RawOp
from dkv._protocol.status import ClusterInfo
from dkv._security.errors import CertificateError
from dkv.client._connection_state import ConnectionMonitor
from dkv.client._engine.grouping import (
    EARLY_READS,
    PAUSED,
    QUEUED,
    READS,
    READY,
    UNBATCHED,
    Call,
    CallGroup,
    CallResult,
    DoneCallback,
    ErrorFields,
)
from dkv.client._engine.health_check import ClientHealthCheck
from dkv.client._engine.leader_probe import SILENCE_US, LeaderProbe
from dkv.client._engine.node_selector import NodeSelector
from dkv.client._engine.session import SessionSequence
from dkv.client._engine.witnesses import QUESTION, Confirmation, Witnesses

# After this long without a response or a sign of progress, the message is resent to another node.
_ATTEMPT_TIMEOUT_US = 3 * PROGRESS_NOTICE_INTERVAL_US
# After this many attempts, the attempt timeout is doubled.
_ATTEMPTS_WITH_SHORT_TIMEOUT = 2
# A node may respond just before the deadline, and that response needs time to arrive.
_GRACE_US = 250 * MS
_BACKOFF_US = 20 * MS
_MAX_BACKOFF_US = 500 * MS
# Attempt limits for errors that usually need an operator. If only the leader's disk is full, it
# soon transfers its leadership. Five attempts take 0.6 s, which is long enough to reach the new
# leader.
_MAX_ATTEMPTS = {Code.DISK_LOW: 5, Code.TOO_MANY_SESSIONS: 1}
# How often an active client refreshes the member list and the leader's name.
_MEMBERS_INTERVAL_US = 5_000 * MS
_MEMBERS_INTERVAL_WITHOUT_LEADER_US = 300 * MS
# Opening a session times out this much earlier than the write that needs it. The write then fails
# with the reason why no session could be opened, instead of with a plain timeout.
_SESSION_MARGIN_US = 50 * MS
# Neither side sees a frame before all of it has arrived. The attempt timeout therefore starts this
# much later per MiB in flight, which assumes a link of 10 Mbit/s.
_TIMEOUT_PER_MIB_US = 1 * SECOND
# How many times a group is resent without backoff after a session or authentication error.
_MAX_IMMEDIATE_RETRIES = 4
# How long to wait before repeating an `authenticate` that was denied or got no response.
_AUTH_RETRY_US = 1_000 * MS
# A group with more reads than this is split among the nodes.
_READ_SPLIT_THRESHOLD = 16
# No node accepts a larger request, whatever its settings. It closes the connection instead of
# responding to a much larger one, which would also delay the client's other calls.
_MAX_REQUEST_BYTES = RequestLimits(MAX_VALUE_BYTES).request_bytes_max
_MAX_PACKED_BYTES = _MAX_REQUEST_BYTES + KIB  # An operation's name and flags come on top.

# The errors in a reply, by operation index. The key None holds an error of the entire message.
_Rejections = dict[int | None, ErrorFields]


class _Attempt(NamedTuple):
    """A message in flight.

    Attributes:
        group: The group that it was sent for.
        calls: The calls that the group had when the message was sent.
        witnessed: Set if it is a read whose reply needs witnesses.
        is_timed: Whether it is a plain read that could have been witnessed instead.
    """

    group: CallGroup
    calls: list[Call]
    witnessed: Confirmation | None
    is_timed: bool


class Transport(Protocol):
    """The connections, one per endpoint."""

    def send(self, endpoint: int, frame: bytes) -> bool:
        """Send a message. Return False if the connection cannot accept it now."""

    def verify_server(self, endpoint: int, text: bytes) -> None:
        """Raise `CertificateError` unless this is a valid certificate for the connection."""

    def reload_credentials(self) -> bytes | None:
        """Reload the credentials. Return the new certificate, or None if nothing has changed."""


class RetryEngine:
    """Decides what to send to which node, when to retry, and when to give up.

    Args:
        addresses: The initial endpoints. Their indexes become their ids.
        transport: Sends the messages.
        rng: The source of backoff jitter and of random node choices.
        certificate: The certificate to present, or empty bytes for an insecure cluster.
        user: The encoded identity of the user on whose behalf messages are sent, or empty bytes.
        may_list_members: Whether the certificate permits the `members` operation.
        may_ask_witnesses: Whether reads may be witnessed.
        monitor: Is told about successes and failures. By default, the engine has its own.

    A group's `location` is the id of the endpoint where it is in flight. Otherwise it is READY for
    the next flush, PAUSED for a backoff, or QUEUED until the session can take more writes. Its
    `deadline_us` is the earliest deadline of its calls, and `last_deadline_us` is the latest.

    Attributes:
        now_us: The monotonic time. The owner must update it before calling a method.
        nodes: What is known about the endpoints and the leader.
        health: Tells the monitor what happens, and says when to call `check_health`.
        witnesses: Decides which reads are witnessed, and by whom.
        ready: The groups that the next `flush` sends.
        discovered_addresses: The client addresses in the latest member list. The owner connects
            to them and clears the list.
    """

    def __init__(
        self,
        addresses: list[str],
        transport: Transport,
        rng: Random,
        *,
        certificate: bytes = b"",
        user: bytes = b"",
        may_list_members: bool = True,
        may_ask_witnesses: bool = True,
        monitor: ConnectionMonitor | None = None,
    ) -> None:
        self.nodes = NodeSelector(addresses, rng)
        self._probe = LeaderProbe(self.nodes, rng)
        self._monitor = monitor or ConnectionMonitor(lambda: self.now_us)
        self.health = ClientHealthCheck(self._monitor, self.nodes)
        self._transport = transport
        self._rng = rng
        self._certificate = certificate
        self._user = user
        self._may_list_members = may_list_members
        self.witnesses = Witnesses(self.nodes)
        self._may_ask_witnesses = may_ask_witnesses
        self._has_witnesses = False  # Whether reads may be witnessed, and the cluster supports it.
        self._used_endpoints: set[int] = set()  # Those to which this flush has sent anything.
        self._last_message_id = 0
        # The id of the last message that was sent with a previous certificate.
        self._last_id_before_reload = 0
        # The session that a previous certificate opened. It may belong to another user.
        self._session_before_reload = 0
        # An ordered set of the groups that have pending calls.
        self._groups: dict[CallGroup, None] = {}
        self._attempts: dict[int, _Attempt] = {}  # Keyed by message id.
        self._in_flight_bytes = 0
        self._session = SessionSequence()
        self._is_opening_session = False
        self.ready: list[CallGroup] = []
        # Groups that wait for a session, or for capacity in its window of in-flight writes.
        self._session_queue: list[CallGroup] = []
        # Groups that wait for their barrier. Unlike those above, they let later writes pass.
        self._held_back: list[CallGroup] = []
        # For each kind of call, the group that new calls may still join.
        self._open_groups: dict[str, CallGroup] = {}
        # A lower bound on the time at which the next timer is due.
        self._next_timer_us = NEVER_US
        self.discovered_addresses: list[str] = []
        self._members_requested_us = 0
        self.now_us = 0

    @property
    def group_count(self) -> int:
        """The number of groups that have pending calls."""
        return len(self._groups)

    def add_endpoint(self, address: str) -> int:
        """Add an endpoint and return its id."""
        return self.nodes.add(address)

    def remove_endpoint(self, endpoint: int) -> None:
        """Remove an endpoint. It must be disconnected, so that no call is waiting for it."""
        del self.nodes.endpoints[endpoint]

    # -- calls -----------------------------------------------------------------------------------
    def start(
        self, op: RawOp, done: DoneCallback, timeout_us: int, pinned_endpoint: int | None = None
    ) -> Call:
        """Create a `Call` that times out after `timeout_us`, and queue it for the next `flush`.

        `done` receives the outcome. If `pinned_endpoint` is set, no other endpoint is used.
        """
        call = Call(op, done, self.now_us + timeout_us, pinned_endpoint, timeout_us=timeout_us)
        self.begin(call)
        return call

    def begin(self, call: Call) -> None:
        """Queue a call for the next `flush`, unless the call has already completed."""
        if call.done is None:
            return
        group = self._open_groups.get(call.kind)
        if group is not None and group.add(call):
            if group.location == QUEUED and call.deadline_us < group.wake_us:
                self._wake_at(group, call.deadline_us)
            return
        # A large call never joins a group, so only this path needs the check.
        if len(call.packed) > _MAX_PACKED_BYTES:
            call.done(None, _too_large_error(call))
            call.done = None
            call.on_push = None
            return
        group = CallGroup(call.name, call.kind, call.pinned_endpoint)
        self._groups[group] = None
        self.ready.append(group)
        if call.kind != UNBATCHED:
            self._open_groups[call.kind] = group
        group.add(call)

    def cancel(self, call: Call) -> None:
        """Cancel a call. If it was already sent, it may still be executed.

        The call is not resent, unless other writes in its message need a retry. If it is a watch's
        long poll, the next `flush` withdraws it from the node.
        """
        if call.done is None:
            return
        call.done = None
        call.on_push = None
        group = call.group
        if group is not None:
            group.pending_count -= 1
            if not group.pending_count:
                self._remove_group(group)
            if call.name == "watch" and call.wait_us and group.is_in_flight and group.message_ids:
                self.start(
                    ops.WatchCancel(group.message_ids[-1]).to_wire(),
                    _ignore,
                    _ATTEMPT_TIMEOUT_US,
                    group.location,
                )

    def fail_all(self, reason: str, *, permanent: bool = False) -> None:
        """Fail all pending calls.

        This works even if an exception, such as KeyboardInterrupt, has interrupted another method.
        A call counts as pending until its callback has returned, so no caller is left waiting.

        Args:
            reason: The error message.
            permanent: Whether a retry by the application would fail too.
        """
        self._session_queue.clear()
        self._held_back.clear()
        for group in list(self._groups):
            for call in group.pending_calls():
                if group.is_write and (group.maybe_applied or group.is_in_flight):
                    message = f"{reason} (the write may or may not have been applied)"
                    error: RequestError = Uncertain(Code.CONNECTION_LOST, message, "unknown")
                else:
                    error = (Rejected if permanent else Unavailable)(Code.CONNECTION_LOST, reason)
                error.retry = "never" if permanent else "same"
                self._complete_call(group, call, None, error)
            self._remove_group(group)
        self.ready.clear()
        self._open_groups.clear()

    @staticmethod
    def _complete_call(
        group: CallGroup, call: Call, response: CallResult | None, error: RequestError | None
    ) -> None:
        if call.done is not None:
            call.done(response, error)
            # `fail_all` relies on the callback being cleared only after it has run.
            call.done = None
            call.on_push = None
            group.pending_count -= 1

    def _fail_group(self, group: CallGroup, make_error: Callable[[], RequestError]) -> None:
        """Fail a group's pending calls, each with its own exception instance."""
        for call in group.pending_calls():
            self._complete_call(group, call, None, make_error())
        self._remove_group(group)

    def _remove_group(self, group: CallGroup) -> None:
        """Remove a group whose calls have all completed."""
        if group not in self._groups:
            return
        del self._groups[group]
        if self._open_groups.get(group.kind) is group:
            del self._open_groups[group.kind]
        # Break the reference cycle between the group and its calls.
        group.calls = []
        for message_id in group.message_ids:
            self._forget_attempt(message_id)
        self._in_flight_bytes -= group.sent_bytes
        self._release_sequences(group)

    def _forget_attempt(self, message_id: int) -> None:
        attempt = self._attempts.pop(message_id, None)
        if attempt is not None and attempt.witnessed is not None:
            self.witnesses.forget_read(attempt.witnessed)

    def _build_error(self, group: CallGroup, rejection: ErrorFields) -> RequestError:
        """Convert a rejection to an exception, taking earlier attempts into account.

        Even if a retry was rejected, an earlier attempt may have been executed, which makes the
        outcome of a write unknown. A read never has an effect.
        """
        error = parse_error(rejection)
        applied: Applied = error.applied if group.is_write else "no"
        if group.is_write and group.maybe_applied and applied == "no":
            applied = "unknown"
        if applied == error.applied:
            return error
        return request_error(error.code, str(error), applied, error.leader)

    def _time_out(self, group: CallGroup, call: Call) -> None:
        """Fail a call at its deadline, with the most specific error that its attempts allow."""
        timed_out = (
            f"request timed out after {round((call.timeout_us + call.wait_us) / SECOND, 3):g}s"
        )
        cause = parse_error(group.rejection) if group.rejection else self.nodes.failure_reason()
        message = f"{timed_out}: {cause}"
        if group.rejection is None and group.pinned_endpoint is None:
            self.health.record_timeout(call.timeout_us, self.now_us)
        if group.is_write and (group.maybe_applied or group.is_in_flight):
            # A failure to open a session is reported to writes that were never sent.
            if call.name != "open_session":
                message = f"{timed_out} and may or may not have been applied: {cause}"
            error = request_error(Code.TIMEOUT, message, "unknown", self.nodes.leader)
        elif group.rejection is not None:
            error = self._build_error(group, {**group.rejection, "message": message})
        else:
            error = request_error(Code.CONNECTION_LOST, message, "no", self.nodes.leader)
        self._complete_call(group, call, None, error)

    # -- the session -----------------------------------------------------------------------------
    def _assign_sequences(self, group: CallGroup) -> bool:
        """Assign sequence numbers to a group's writes, unless it must keep its current numbers.

        Returns:
            False if the group must wait for a session, or for capacity in the session's window.
        """
        if group.first_sequence and (
            group.maybe_applied or group.pending_count == len(group.calls)
        ):
            return True
        # No attempt was executed, so the group can drop its completed calls and be renumbered.
        self._release_sequences(group)
        if self._session_queue:
            return False
        if not self._session.is_usable(self.now_us):
            self._open_session(group)
            return False
        group.drop_completed()
        group.first_sequence = self._session.allocate(len(group.calls), self.now_us, group.size)
        group.session = self._session.id
        return group.first_sequence > 0

    def _release_sequences(self, group: CallGroup) -> None:
        """Release the sequence numbers of a group that is complete or was certainly not applied."""
        if group.first_sequence:
            if group.session == self._session.id:
                self._session.release(group.first_sequence)
            group.session = 0
            group.first_sequence = 0
            self._resume_queued_writes()

    @property
    def barrier(self) -> int:
        """Marks the writes so far, for a call that must not overtake them (`session.py`)."""
        return self._session.barrier

    def barrier_wait_us(self, barrier: int) -> int:
        """Return the longest that a barrier can still hold a call back, or 0 if it is passed."""
        if self._session.has_passed(barrier):
            return 0
        deadline_us = max(group.last_deadline_us for group in self._groups if group.first_sequence)
        return max(deadline_us - self.now_us, 0) + _GRACE_US

    def _resume_queued_writes(self) -> None:
        """Let the next flush send the waiting writes, if the session allows it now."""
        if self._session_queue:
            self.ready.extend(self._session_queue)
            self._session_queue.clear()
        if self._held_back:
            self.ready.extend(self._held_back)
            self._held_back.clear()

    def _open_session(self, group: CallGroup) -> None:
        if self._is_opening_session:
            return
        self._is_opening_session = True
        remaining_us = group.last_deadline_us - self.now_us
        # The margin must not use up a short timeout.
        timeout_us = max(remaining_us - _SESSION_MARGIN_US, remaining_us * 9 // 10, 1)
        done = partial(self._on_session_opened, self.now_us + timeout_us)
        call = self.start(ops.OpenSession().to_wire(), done, timeout_us)
        # An error should quote the timeout that the application has set.
        call.timeout_us = group.calls[-1].timeout_us

    def _on_session_opened(
        self, deadline_us: int, response: CallResult | None, error: RequestError | None
    ) -> None:
        self._is_opening_session = False
        if response is not None:
            opened = OpenSessionResult.from_wire(response.result)
            self._session.begin(opened.session, opened.ttl_ms * MS, self.now_us)
            self._resume_queued_writes()
            return
        assert error is not None
        code = error.code
        leader = error.leader
        message = str(error)
        groups = self._session_queue
        self._session_queue = []
        # The request had the deadline of one write. If it timed out, writes with more time retry.
        cutoff_us = self.now_us + _SESSION_MARGIN_US if self.now_us >= deadline_us else NEVER_US
        for group in groups:
            for call in group.pending_calls():
                if call.deadline_us <= cutoff_us:
                    # The write was never sent, so it certainly had no effect.
                    failure = request_error(
                        code, complete_advice(message, call.packed), "no", leader
                    )
                    self._complete_call(group, call, None, failure)
            if group.pending_count:
                self.ready.append(group)
            else:
                self._remove_group(group)

    def close_session(self, done: DoneCallback, timeout_us: int) -> bool:
        """Start closing the session. Return False, and never call `done`, if there is none."""
        if not self._session.id:
            return False
        self.start(ops.CloseSession(self._session.id).to_wire(), done, timeout_us)
        return True

    # -- sending ---------------------------------------------------------------------------------
    def flush(self) -> Iterable[int]:
        """Send the groups that are ready, and return the ids of the endpoints used."""
        if not self.ready:
            return ()
        interval_us = (
            _MEMBERS_INTERVAL_US if self.nodes.leader else _MEMBERS_INTERVAL_WITHOUT_LEADER_US
        )
        if self.now_us - self._members_requested_us >= interval_us:
            self.health.start(self.now_us)
            self.refresh_members()
        endpoints = self._used_endpoints = set()
        # The list grows during the loop if a session must be opened.
        for group in self.ready:
            if not group.pending_count:
                continue
            if group.has_pushed:
                # Resending the request would repeat events. The watch resumes from its cursor.
                self._fail_group(
                    group, partial(Unavailable, Code.CONNECTION_LOST, "watch interrupted")
                )
                continue
            # The first call speaks for all, because `Call.hold_back` gives each barrier its own
            # groups. In a group with an ordinary write, a cleanup could skip its barrier.
            if (barrier := group.calls[0].barrier) and not self._session.has_passed(barrier):
                self._enqueue(group, self._held_back)
                continue
            if group.needs_session and not self._assign_sequences(group):
                self._enqueue(group, self._session_queue)
                continue
            for part in self._split_reads(group):
                self._send(part)
                endpoints.add(part.location)
        self.ready.clear()
        self._open_groups.clear()
        for group in self._session_queue:
            if group.pending_count and group.kind != UNBATCHED:
                self._open_groups[group.kind] = group
        if self.nodes.unauthenticated:
            endpoints.update(self._authenticate())
        endpoints.discard(PAUSED)
        return endpoints

    def _split_reads(self, group: CallGroup) -> Iterable[CallGroup]:
        """Split a large new group of reads among the connected nodes. Leave other groups intact."""
        if group.pending_count <= _READ_SPLIT_THRESHOLD:
            return (group,)
        max_parts = math.ceil(group.pending_count / _READ_SPLIT_THRESHOLD)
        count = min(len(self.nodes.connected()), max_parts)
        if group.kind != READS or group.attempt_count or count < 2:
            return (group,)
        parts = [CallGroup(group.calls[0].name, READS) for _ in range(count)]
        self._groups.update(dict.fromkeys(parts))
        for index, call in enumerate(group.pending_calls()):
            parts[index % count].add(call)
        self._remove_group(group)
        return parts

    def _send(self, group: CallGroup) -> None:
        """Send a group as one message, or pause it if that is not possible now."""
        endpoint = self.nodes.choose(group, self.now_us)
        if endpoint is None:
            self._pause(group, _MAX_BACKOFF_US)
            denial = self.nodes.find_denial(group, self.now_us)
            if denial is not None and not self.reload_certificate():
                self._fail_group(group, partial(self._build_error, group, denial))
            return
        if not group.first_sequence:
            group.drop_completed()
        self._last_message_id += 1
        message_id = self._last_message_id
        session = self._session
        is_eligible = (
            self._has_witnesses and group.may_be_witnessed and self.nodes.is_leader(endpoint)
        )
        is_timed = is_eligible and group.kind != EARLY_READS
        witnessed = (
            self.witnesses.choose(message_id, endpoint, is_timed=is_timed) if is_eligible else None
        )
        frame = group.encode(
            message_id,
            # The lowest sequence number that the client may still retry.
            session.lowest_sequence if group.session == session.id else group.first_sequence,
            self.now_us,
            self._user,
            witnessed.testimonies if witnessed else b"",
        )
        # Set the location first, so that `fail_all` treats an interrupted send as sent.
        group.location = endpoint
        if not self._transport.send(endpoint, frame):
            self._pause(group, _BACKOFF_US)
            return
        self._attempts[message_id] = _Attempt(
            group, group.calls, witnessed, is_timed and not witnessed
        )
        group.message_ids.append(message_id)
        if witnessed:
            self.witnesses.ask(witnessed, self._send_question, self.now_us)
        if is_timed:
            self.witnesses.hold_trials(self._send_question, self.now_us)
        group.missing_results = len(group.calls)
        group.attempt_count += 1
        self._in_flight_bytes += len(frame) - group.sent_bytes
        group.sent_bytes = len(frame)
        group.sent_us = self.now_us
        if self._probe.due_us == NEVER_US and not group.calls[0].wait_us:
            self._schedule_probe(self.now_us + SILENCE_US)
        wait_us = _ATTEMPT_TIMEOUT_US
        if group.attempt_count > _ATTEMPTS_WITH_SHORT_TIMEOUT:
            wait_us *= 2
        upload_us = self._in_flight_bytes * _TIMEOUT_PER_MIB_US // MIB
        # If the node is frozen, the call must still have time for another.
        max_wait_us = max(wait_us, (group.last_deadline_us - self.now_us) // 2)
        self._start_attempt_timer(group, min(wait_us + upload_us, max_wait_us))

    def _send_question(self, endpoint: int) -> int:
        """Ask a follower for its testimony. If the connection refuses that, the answer is late."""
        self._last_message_id += 1
        self._used_endpoints.add(endpoint)
        self._transport.send(endpoint, pack_message(self._last_message_id, (QUESTION,)))
        return self._last_message_id

    def _start_attempt_timer(self, group: CallGroup, wait_us: int) -> None:
        # A call's own `wait_us` is how long the node may hold it as a long poll.
        group.retry_at_us = self.now_us + wait_us + group.calls[0].wait_us
        self._wake_at(group, min(group.retry_at_us, group.deadline_us + _GRACE_US))

    def _make_ready(self, group: CallGroup) -> None:
        """Queue a group for the next `flush`."""
        group.location = READY
        group.wake_us = NEVER_US
        self.ready.append(group)

    def _enqueue(self, group: CallGroup, queue: list[CallGroup]) -> None:
        group.location = QUEUED
        self._wake_at(group, group.deadline_us)
        queue.append(group)

    def _pause(self, group: CallGroup, pause_us: int) -> None:
        group.location = PAUSED
        group.retry_at_us = self.now_us + pause_us
        self._wake_at(group, min(group.retry_at_us, group.deadline_us))

    # -- authentication --------------------------------------------------------------------------
    def _require_authentication(self, endpoint: int) -> None:
        self.nodes.require_authentication(endpoint)
        self.witnesses.forget_endpoint(endpoint)

    def _authenticate(self) -> list[int]:
        """Send the certificate to the endpoints where that is due, and return their ids."""
        nodes = self.nodes
        due = [i for i in nodes.unauthenticated if nodes.endpoints[i].next_auth_us <= self.now_us]
        for endpoint in due:
            node = nodes.endpoints[endpoint]
            # A repetition keeps its id, so that a slow response still counts.
            if not node.auth_message_id:
                self._last_message_id += 1
                node.auth_message_id = self._last_message_id
            node.next_auth_us = self.now_us + _AUTH_RETRY_US
            node.denial = None
            op = ops.Authenticate(self._certificate).to_wire()
            self._transport.send(endpoint, pack_message(node.auth_message_id, (op,)))
        return due

    def _handle_auth_reply(self, endpoint: int, reply: Reply) -> None:
        node = self.nodes.endpoints[endpoint]
        if endpoint not in self.nodes.unauthenticated or not 0 < node.auth_message_id == reply.id:
            return
        rejections = {} if reply.errors is None else _parse_rejections(reply)
        if rejections is None:
            return
        denial = next(iter(rejections.values()), None) or self._verify_server(endpoint, reply)
        if denial is not None and parse_error(denial).retry != "never":
            node.next_auth_us = self.now_us + _BACKOFF_US
            return
        node.denial = denial
        node.next_auth_us = self.now_us + _AUTH_RETRY_US
        if denial is None:
            self.nodes.unauthenticated.remove(endpoint)
        # The member list goes first, because it names the node that the other results come from.
        for group in sorted(self._groups, key=lambda group: group.calls[0].name != "members"):
            if group.location == PAUSED:
                self._make_ready(group)

    def _is_verified(self, endpoint: int) -> bool:
        return not self._certificate or endpoint in self.nodes.usable()

    def _verify_server(self, endpoint: int, reply: Reply) -> ErrorFields | None:
        """Return the error for the certificate that a node has presented, unless it is valid."""
        try:
            self._transport.verify_server(endpoint, _read_server_certificate(reply))
        except CertificateError as error:
            code = error.code.name.lower()
            return {"code": code, "applied": "no", "retry": "never", "message": str(error)}
        return None

    def reload_certificate(self) -> bool:
        """Reload the credential files, and return whether they have changed.

        If so, the next `flush` presents the new certificate to every node, even without a call.
        """
        certificate = self._transport.reload_credentials()
        if certificate is None:
            return False
        self._certificate = certificate
        self._last_id_before_reload = self._last_message_id
        self._session_before_reload = self._session.id
        for endpoint in self.nodes.connected():
            self._require_authentication(endpoint)
        self.refresh_members()
        return True

    # -- discovery -------------------------------------------------------------------------------
    def _request_members(self, endpoint: int) -> None:
        """Request the member list, which also names the responding node and the leader."""
        self._members_requested_us = self.now_us
        if self._may_list_members:
            self.start(
                ops.Members().to_wire(),
                partial(self._on_members, endpoint, self.now_us),
                _ATTEMPT_TIMEOUT_US,
                endpoint,
            )

    def _on_members(
        self, endpoint: int, sent_us: int, response: CallResult | None, error: RequestError | None
    ) -> None:
        cluster = None if response is None else ClusterInfo.from_wire(response.result)
        self.health.record_members(cluster, error, sent_us, self.now_us)
        if cluster is None:
            return
        if self._may_ask_witnesses:
            self._has_witnesses = cluster.feature_level >= ops.Witness.kind.level
        if endpoint in self.nodes.endpoints and self.nodes.record_members(
            endpoint, cluster.node, cluster.leader, cluster.term
        ):
            self._schedule_probe(self.now_us)
        self.discovered_addresses = [member.client_address for member in cluster.members]

    def refresh_members(self) -> None:
        """Request the member list, so that a leader change is noticed even if no call fails.

        Endpoints whose node name is still unknown are preferred.
        """
        connected = self.nodes.connected()
        if connected:
            unnamed = [i for i in connected if not self.nodes.endpoints[i].node]
            self._request_members(self._rng.choice(unnamed or connected))

    def check_health(self) -> None:
        """Ask the nodes whether the cluster is available, unless other requests show it."""
        for endpoint in self.health.check(self._groups, self.now_us):
            self._request_members(endpoint)

    def _schedule_probe(self, when_us: int) -> None:
        self._probe.schedule(when_us)
        self._next_timer_us = min(self._next_timer_us, when_us)

    def _run_probe(self) -> None:
        """Ask who leads if the leader is silent, and move its requests once it is replaced."""
        actions = self._probe.check(self._groups, self.now_us)
        for endpoint in actions.ask:
            self._request_members(endpoint)
        for endpoint in actions.abandon:
            self.nodes.abandon(endpoint, self.now_us)
            for group in list(self._groups):
                # A group that cannot move keeps waiting, because the node may yet respond.
                can_move = group.is_retry_safe and group.pinned_endpoint is None
                if group.location == endpoint and can_move:
                    self._handle_lost_attempt(group)

    # -- connection events -----------------------------------------------------------------------
    def connected(self, endpoint: int) -> None:
        """Handle a new connection to an endpoint, and resume the paused groups."""
        self.nodes.connect(endpoint)
        if self._certificate:
            self._require_authentication(endpoint)
        self.health.start(self.now_us)
        self._request_members(endpoint)
        self._resume_paused_groups()

    def _resume_paused_groups(self) -> None:
        for group in self._groups:
            if group.location == PAUSED:
                self._make_ready(group)

    def disconnected(self, endpoint: int, reason: str, *, is_deliberate: bool = False) -> None:
        """Handle a lost connection. The messages sent on it may or may not have arrived."""
        node = self.nodes.endpoints[endpoint]
        # A closed socket refuses messages even before its monitor reports the disconnect. Groups
        # that other nodes have denied may also be waiting for this one.
        if node.connected or node.is_connecting:
            self._resume_paused_groups()
        node.connected = False
        node.is_connecting = is_deliberate
        node.failure_reason = reason
        node.next_auth_us = 0
        self.nodes.unauthenticated.discard(endpoint)
        self.witnesses.forget_endpoint(endpoint)
        self.health.record_disconnect(self.now_us)
        for group in list(self._groups):
            if group.location == endpoint:
                self._handle_lost_attempt(group)

    def _handle_lost_attempt(self, group: CallGroup) -> None:
        """Resend a group whose attempt got no response, or fail it if it cannot be resent."""
        group.maybe_applied = True
        group.record_failure(group.location)
        self.nodes.forget_if_leader(group.location)
        self.nodes.avoid(group.location, self.now_us)
        if group.is_retry_safe and self.now_us < group.last_deadline_us:
            self.health.record_retry(group, Code.CONNECTION_LOST, self.now_us)
            self._make_ready(group)
        elif group.is_retry_safe:
            for call in group.pending_calls():
                self._time_out(group, call)
            self._remove_group(group)
        else:
            message = "no response from the node; the request may or may not have been applied"
            leader = self.nodes.leader
            self._fail_group(
                group, lambda: request_error(Code.CONNECTION_LOST, message, "unknown", leader)
            )

    def received(self, endpoint: int, frame: bytes) -> None:
        """Handle a frame from an endpoint. Malformed and unexpected replies are ignored."""
        for reply in read_replies(frame):
            if reply.is_notice:
                self._handle_progress_notice(endpoint, reply)
                continue
            self.nodes.record_reply(endpoint, self.now_us)
            attempt = self._attempts.get(reply.id)
            if attempt is None:
                if reply.id in self.witnesses.questions:
                    self._handle_answer(endpoint, reply)
                else:
                    self._handle_auth_reply(endpoint, reply)
            elif attempt.group.location != endpoint and not self._is_verified(endpoint):
                continue  # Message ids are easy to guess.
            elif attempt.witnessed is not None:
                self._handle_witnessed_reply(endpoint, attempt, attempt.witnessed, reply)
            else:
                if attempt.is_timed and attempt.group.attempt_count == 1 and not reply.errors:
                    self.witnesses.record_plain_read(endpoint, self.now_us - attempt.group.sent_us)
                self._handle_reply(endpoint, attempt, reply)

    def _handle_reply(self, endpoint: int, attempt: _Attempt, reply: Reply) -> None:
        rejections = {} if reply.errors is None else _parse_rejections(reply)
        if rejections is None:
            return
        if None in rejections:
            self._handle_rejection(attempt.group, reply.id, rejections[None])
        else:
            self._handle_results(endpoint, attempt, reply, rejections)

    def _handle_witnessed_reply(
        self, endpoint: int, attempt: _Attempt, read: Confirmation, reply: Reply
    ) -> None:
        """Handle the leader's reply if it is confirmed. Otherwise wait briefly for witnesses."""
        group = attempt.group
        if self.witnesses.accept(read, reply):
            self._handle_reply(endpoint, attempt, reply)
            return
        wait_us = self.witnesses.hold(read, endpoint, reply, group.sent_us, self.now_us)
        if group.is_in_flight and group.message_ids[-1] == reply.id:
            self._pause(group, wait_us)

    def _handle_answer(self, endpoint: int, reply: Reply) -> None:
        """Handle a witness's answer, and the leader's reply if that has waited only for this."""
        read = self.witnesses.record_answer(endpoint, reply, self.now_us)
        if read is not None and read.is_confirmed and read.held_reply is not None:
            leader, held_reply = read.held_reply
            if leader in self.nodes.endpoints:
                self._handle_witnessed_reply(
                    leader, self._attempts[read.message_id], read, held_reply
                )

    def _handle_progress_notice(self, endpoint: int, notice: Reply) -> None:
        """Restart the timeout of an attempt that waits for the cluster, or for a large reply.

        The node still counts as silent, so that `LeaderProbe` notices if it has been deposed.
        """
        attempt = self._attempts.get(notice.id)
        if attempt is None:
            return
        group = attempt.group
        if group.location != endpoint or group.message_ids[-1] != notice.id:
            return
        # In place of a revision, a notice has the size of the reply that follows it, if any.
        reply_bytes = notice.revision if type(notice.revision) is int else 0
        download_us = max(reply_bytes, 0) * _TIMEOUT_PER_MIB_US // MIB
        self.nodes.record_progress(endpoint, notice.id, self.now_us + download_us)
        self._start_attempt_timer(group, _ATTEMPT_TIMEOUT_US + download_us)

    def _handle_results(
        self, endpoint: int, attempt: _Attempt, reply: Reply, rejections: _Rejections
    ) -> None:
        """Handle a reply with results for some or all calls of a message."""
        group = attempt.group
        message_id = reply.id
        results = reply.results
        if not 0 <= reply.op_index <= len(attempt.calls) - len(results):
            return
        if self._monitor.awaits_success and not rejections:
            self.health.record_result(group)
        node = self.nodes.endpoints[endpoint].node
        if not attempt.calls[0].wait_us:  # A long poll's replies do not form a queue.
            self.nodes.record_progress(endpoint, message_id, self.now_us)
        for index, result in enumerate(results, reply.op_index):
            call = attempt.calls[index]
            if call.done is None:
                continue
            if index in rejections:
                self._handle_call_error(group, call, message_id, rejections[index])
                continue
            response = CallResult(result, reply.revision, node)
            if call.on_push is not None and call.on_push(response):
                group.has_pushed = True
                return
            self._complete_call(group, call, response, None)
        if not group.pending_count:
            self._remove_group(group)
        elif message_id == group.message_ids[-1]:
            group.missing_results -= len(results)
            if group.missing_results <= 0 and group.rejection is not None:
                self._handle_rejection(group, message_id, group.rejection)

    def _handle_call_error(
        self, group: CallGroup, call: Call, message_id: int, rejection: ErrorFields
    ) -> None:
        """Handle an error that applies to a single call of a message.

        In a session, such an error is the result of executing the write, so it is final.
        """
        error = parse_error(rejection)
        if group.needs_session:
            self._complete_call(group, call, None, error)
        elif error.code is Code.DENIED and self._is_renewed_since(message_id):
            # Retry, because the node may accept the renewed certificate.
            group.rejection = rejection
        elif error.retry == "never":
            self._complete_call(group, call, None, self._build_error(group, rejection))
        else:
            # The call is resent once the other calls of the message have their results.
            group.rejection = rejection

    def _handle_rejection(self, group: CallGroup, message_id: int, rejection: ErrorFields) -> None:
        """Handle the rejection of an entire message, or of all its calls that have no result."""
        if not group.is_in_flight or group.message_ids[-1] != message_id:
            # The rejection is stale: the group has been resent, or is about to be.
            return
        endpoint = group.location
        self._forget_attempt(group.message_ids.pop())
        error = parse_error(rejection)
        if self.nodes.record_leader_hint(endpoint, error.leader, self.now_us):
            self._schedule_probe(self.now_us)
        group.maybe_applied |= error.applied != "no"
        # Do not present the certificate again if that was already done after this message.
        if (
            error.code is Code.CERTIFICATE_REQUIRED
            and 0 < self.nodes.endpoints[endpoint].auth_message_id < message_id
        ):
            self._require_authentication(endpoint)
        if self._retry_immediately(group, message_id, error):
            return
        if error.applied == "no":
            group.rejection = rejection
        may_retry = error.retry != "never" and (error.applied == "no" or group.is_retry_safe)
        if error.code in _MAX_ATTEMPTS:
            # Other attempts do not count, such as those during an election.
            group.limited_attempts += 1
            may_retry &= group.limited_attempts < _MAX_ATTEMPTS[error.code]
        if may_retry:
            self._back_off(group, endpoint, error)
        else:
            self._fail_group(group, lambda: self._build_error(group, rejection))

    def _retry_immediately(self, group: CallGroup, message_id: int, error: RequestError) -> bool:
        """Resend a group without backoff if a new session or authenticating again may help.

        Returns:
            Whether the group will be resent.
        """
        # A new certificate may be denied the use of a session that the previous certificate opened.
        uses_old_session = (
            message_id > self._last_id_before_reload
            and 0 < group.session == self._session_before_reload
        )
        is_session_lost = error.code is Code.SESSION_LOST or (
            error.code is Code.DENIED and uses_old_session
        )
        is_unauthenticated = error.code is Code.CERTIFICATE_REQUIRED and bool(self._certificate)
        is_denied = error.code is Code.DENIED and (error.applied == "no" or group.is_retry_safe)
        if is_session_lost and group.session == self._session.id:
            self._session.end()
        if group.immediate_retries >= _MAX_IMMEDIATE_RETRIES:
            return False
        if (
            is_session_lost
            and group.first_sequence
            and error.applied == "no"
            and not group.maybe_applied
        ):
            self._release_sequences(group)
        elif not (is_unauthenticated or (is_denied and self._is_renewed_since(message_id))):
            return False
        group.immediate_retries += 1
        self._make_ready(group)
        return True

    def _is_renewed_since(self, message_id: int) -> bool:
        """Return whether the certificate has changed since a message was sent."""
        return message_id <= self._last_id_before_reload or self.reload_certificate()

    def _back_off(self, group: CallGroup, endpoint: int, error: RequestError) -> None:
        self.health.record_retry(group, error.code, self.now_us)
        if error.retry == "other" or error.code is Code.NO_LEADER:
            group.record_failure(endpoint)
            self.nodes.forget_if_leader(endpoint)
        elif error.code is Code.DISK_LOW and not self.nodes.is_leader(endpoint):
            # A follower whose own disk is full rejects writes that the others would accept.
            group.record_failure(endpoint)
            self.nodes.avoid(endpoint, self.now_us)
        elif error.code is Code.BUSY and not group.is_write:
            # Any node can take over a read from a busy one, but a write always needs the leader.
            group.record_failure(endpoint)
            if group.calls[0].name == "watch":
                self.nodes.spread_watches(self.now_us)
        else:
            group.failed_endpoints = ()
        if error.retry == "same" and group.attempt_count < 3:
            self._pause(group, 1 * MS)
        else:
            max_pause_us = min(_BACKOFF_US << min(group.attempt_count, 10), _MAX_BACKOFF_US)
            self._pause(group, self._rng.randint(max_pause_us // 2, max_pause_us))

    # -- time ------------------------------------------------------------------------------------
    @property
    def wake_us(self) -> int | None:
        """The latest time to call `run_timers`, or None if no call is pending."""
        return self._next_timer_us if self._groups else None

    def _wake_at(self, group: CallGroup, when_us: int) -> None:
        group.wake_us = when_us
        if when_us < self._next_timer_us:
            self._next_timer_us = when_us

    def run_timers(self) -> None:
        """Handle the deadlines, attempt timeouts, backoff pauses and probes that are due."""
        if self.now_us < self._next_timer_us:
            return
        if self._probe.due_us <= self.now_us:
            self._run_probe()
        self._next_timer_us = self._probe.due_us
        for group in list(self._groups):
            if group.wake_us <= self.now_us:
                self._handle_timer(group)
            else:
                self._wake_at(group, group.wake_us)

    def _handle_timer(self, group: CallGroup) -> None:
        grace_us = _GRACE_US if group.is_in_flight else 0
        if group.deadline_us + grace_us <= self.now_us:
            for call in group.pending_calls():
                if call.deadline_us + grace_us <= self.now_us:
                    self._time_out(group, call)
            if not group.pending_count:
                self._remove_group(group)
                return
            group.deadline_us = min(call.deadline_us for call in group.pending_calls())
        next_us = group.deadline_us + grace_us
        if group.is_in_flight:
            progress_us = self.nodes.last_progress_us(group.location, group.message_ids[-1])
            group.retry_at_us = max(group.retry_at_us, progress_us + _ATTEMPT_TIMEOUT_US)
        if group.location == QUEUED:
            self._wake_at(group, next_us)
        elif self.now_us < group.retry_at_us:
            self._wake_at(group, min(group.retry_at_us, next_us))
        elif group.location == PAUSED:
            for message_id in group.message_ids:
                if witnessed := self._attempts[message_id].witnessed:
                    self.witnesses.dismiss_late(witnessed)
            self._make_ready(group)
        elif self.now_us < group.last_deadline_us:
            self._handle_lost_attempt(group)
        else:
            self._wake_at(group, next_us)


def _too_large_error(call: Call) -> Invalid:
    return Invalid(
        Code.TOO_LARGE,
        f"the {call.name} request is too large ({len(call.packed)} bytes; no node accepts more "
        f"than {_MAX_REQUEST_BYTES}); split the data across several keys and requests",
    )


def _ignore(_response: CallResult | None, _error: RequestError | None) -> None:
    """Discard the outcome of a call."""


def _read_server_certificate(reply: Reply) -> bytes:
    """Return the certificate in the reply to `authenticate`, or empty bytes if it has none."""
    match reply.results:
        case [{"server_certificate": bytes(text)}]:
            return text
    return b""


def _parse_rejections(reply: Reply) -> _Rejections | None:
    """Return a reply's errors by operation index, or None if they are malformed."""
    rejections: _Rejections = {}
    if type(reply.errors) is not tuple:
        return None
    for fields in reply.errors:
        if type(fields) is not dict:
            return None
        index = fields.get("op_index")
        if index is not None and type(index) is not int:
            return None
        rejections[index] = fields
    return rejections
