"""The client's logic without sockets and clock: what to send to which node, when to retry, and when
to give up.

How the results of several attempts become one outcome:

- A write is `Rejected` only if every attempt was definitely refused. If one attempt got no answer,
  lost its connection or was answered `unknown`, the write is `Uncertain`, unless a later attempt of
  the same message brings its result. An error of a single write in a message is such a result.
- A write without a session is sent again only after a definite refusal.
- Writes get other sequence numbers only if they certainly had no effect under the first.

Nothing is sent before `flush`. The driver calls it when the application has started its calls, and
after each turn. All calls that are ready by then share as few messages as possible. A message of
writes is sent again as it is, until it is answered or all its calls have ended. Of a message of
reads, only those without an answer are sent again.
"""

from collections.abc import Callable, Iterable
from functools import partial
from random import Random
from typing import Any, Protocol

from dkv.client.grouping import (
    ALONE,
    NO_ENDPOINT,
    PAUSED,
    QUEUED,
    READS,
    READY,
    Call,
    CallGroup,
    CallResult,
    DoneCallback,
)
from dkv.client.node_selector import NodeSelector
from dkv.client.session import SessionSequence
from dkv.errors import (
    Applied,
    Code,
    Rejected,
    RequestError,
    Unavailable,
    Uncertain,
    parse_error,
    request_error,
)
from dkv.limits import MIB, MS, NEVER_US
from dkv.protocol.frames import Reply, pack_message, read_replies
from dkv.protocol.schema import RawOp

_ATTEMPT_TIMEOUT_US = 1_500 * MS  # after this time without an answer, another node is asked
_SHORT_ATTEMPTS = 2  # later attempts may take twice the time
_GRACE_US = 250 * MS  # nodes answer until the deadline, and that answer needs time to arrive
_BACKOFF_US = 20 * MS
_MAX_BACKOFF_US = 500 * MS
# Errors that need a person's help, and how often to try. (5 tries take 0.6 s: if only the leader's
# disk is full, another leader may help.)
_MAX_ATTEMPTS = {Code.DISK_LOW: 5, Code.QUOTA: 5, Code.SESSIONS_FULL: 1}
_MEMBERS_INTERVAL_US = 5_000 * MS  # how often to ask for the members and the leader while in use
_SESSION_MARGIN_US = 50 * MS
# For each MiB without an answer. A message counts as unanswered only after all that was sent before
# it had time. Else large puts are sent again and again while the first attempts are on their way.
_TIMEOUT_PER_MIB_US = 250 * MS
_MAX_IMMEDIATE_RETRIES = (
    4  # how often a call is sent again at once after a lost session or certificate
)
_PRESENT_RETRY_US = 1_000 * MS  # after a node has refused the certificate
_READ_SPLIT_THRESHOLD = 16  # more reads that start together are divided among the nodes

# The errors in a reply, by place. The place None stands for the whole message.
_Rejections = dict[int | None, dict[str, Any]]


class Transport(Protocol):
    """The connections, one per endpoint."""

    def send(self, endpoint: int, frame: bytes) -> bool:
        """Send a message. Returns False if the connection does not take it now."""

    def reload_credentials(self) -> bytes | None:
        """Return the certificate to present from now on, or None if there is no other one."""


class RetryEngine:
    """`now_us` must be set to the present time before any other call.

    `pipeline` False: send one operation per message, for comparison."""

    def __init__(
        self,
        addresses: list[str],
        transport: Transport,
        rng: Random,
        *,
        certificate: bytes = b"",
        pipeline: bool = True,
        user: bytes = b"",
        may_list_members: bool = True,
    ) -> None:
        self.nodes = NodeSelector(addresses, rng)
        self._transport = transport
        self._rng = rng
        self._certificate = certificate
        self._pipeline = pipeline
        self._user = user
        self._may_list_members = may_list_members
        self._last_message_id = 0
        self._last_id_before_reload = (
            0  # the last message that was sent with an earlier certificate
        )
        self._session_before_reload = (
            0  # opened with an earlier certificate, perhaps of another name
        )
        self._groups: dict[CallGroup, None] = {}  # those with calls that have not ended
        self._attempts: dict[int, tuple[CallGroup, list[Call]]] = {}  # by the message's id
        self._in_flight_bytes = 0
        self._session = SessionSequence()
        self._is_opening_session = False
        self.ready: list[CallGroup] = []  # the next flush sends them
        self._session_queue: list[CallGroup] = []  # wait for the session, or for room in its window
        self._open_groups: dict[str, CallGroup] = {}  # those that take more calls, by their kind
        self._next_timer_us = NEVER_US  # no timer is due earlier
        self.discovered_addresses: list[
            str
        ] = []  # the members' client addresses, as last told by a node
        self._members_requested_us = 0
        self.now_us = 0

    def add_endpoint(self, address: str) -> int:
        """Add an endpoint and return its number."""
        return self.nodes.add(address)

    def remove_endpoint(self, message_id: int) -> None:
        """Remove an endpoint that is not connected, so no call waits for its answer."""
        del self.nodes.endpoints[message_id]

    # -- calls -----------------------------------------------------------------------------------
    def start(
        self, op: RawOp, done: DoneCallback, timeout_us: int, pinned_endpoint: int | None = None
    ) -> Call:
        """Make a call and begin it. `done` will get the answer or the error. `pinned_endpoint`: the endpoint
        that must be asked."""
        call = Call(op, done, self.now_us + timeout_us, pinned_endpoint)
        self.begin(call)
        return call

    def begin(self, call: Call) -> None:
        """Begin a call, unless it has ended already. The next `flush` sends it."""
        if call.done is None:
            return
        group = self._open_groups.get(call.kind)
        if group is not None and group.add(call):
            if group.location == QUEUED and call.deadline_us < group.wake_us:
                self._wake_at(group, call.deadline_us)
            return
        group = CallGroup(call.name, call.kind, call.pinned_endpoint)
        self._groups[group] = None
        self.ready.append(group)
        if call.kind != ALONE and self._pipeline:
            self._open_groups[call.kind] = group
        group.add(call)

    def cancel(self, call: Call) -> None:
        """Forget a call. It is not sent again, unless other writes in its message need that. What
        was sent may still be executed. The next `flush` withdraws a poll that waits at a node; if
        the cluster does not know that operation, the poll stays there until its time is over."""
        if call.done is None:
            return
        call.done, group = None, call.group
        if group is not None:
            group.pending_count -= 1
            if not group.pending_count:
                self._remove_group(group)
            if call.name == "watch" and call.wait_us and group.location >= 0 and group.message_ids:
                self.start(
                    ("withdraw", group.message_ids[-1]),
                    _ignore,
                    _ATTEMPT_TIMEOUT_US,
                    group.location,
                )

    def fail_all(self, reason: str, *, permanent: bool = False) -> None:
        """End all calls with an error that says `reason`. `permanent`: a retry would fail as well.

        This works even after an exception has interrupted the core at any point, because a call
        loses its `done` only after that was called."""
        self._session_queue.clear()
        for group in list(self._groups):
            for call in group.pending_calls():
                if group.is_write and (group.maybe_applied or group.location >= 0):
                    message = f"{reason}; it may or may not have been applied"
                    error: RequestError = Uncertain(Code.LOST, message, "unknown")
                else:
                    error = (Rejected if permanent else Unavailable)(Code.LOST, reason)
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
            call.done = None  # only after it was called: see `fail_all`
            group.pending_count -= 1

    def _fail_group(self, group: CallGroup, error: Callable[[], RequestError]) -> None:
        """End the calls of a group that have not ended, each with its own error."""
        for call in group.pending_calls():
            self._complete_call(group, call, None, error())
        self._remove_group(group)

    def _remove_group(self, group: CallGroup) -> None:
        """Remove a group whose calls have ended."""
        if group not in self._groups:
            return
        del self._groups[group]
        if self._open_groups.get(group.kind) is group:
            del self._open_groups[group.kind]
        group.calls = []  # they refer to the group, and would wait for the garbage collector
        for message_id in group.message_ids:
            self._attempts.pop(message_id, None)
        self._in_flight_bytes -= group.sent_bytes
        self._release_sequences(group)

    def _build_error(self, group: CallGroup, rejection: dict[str, Any]) -> RequestError:
        """Return the error after a refusal. If a retry was refused, an earlier attempt may still
        have been executed, so the outcome is unknown. A read is never in doubt."""
        error = parse_error(rejection)
        applied: Applied = error.applied if group.is_write else "no"
        if group.is_write and group.maybe_applied and applied == "no":
            applied = "unknown"
        if applied == error.applied:
            return error
        return request_error(error.code, str(error), applied, error.leader)

    def _time_out(self, group: CallGroup, call: Call) -> None:
        """End a call at its deadline, with what is known from all attempts."""
        if group.is_write and (group.maybe_applied or group.location >= 0):
            message = "no answer within the deadline: it may or may not have been applied"
            error = request_error(Code.TIMEOUT, message, "unknown", self.nodes.leader)
        elif group.rejection is not None:
            error = self._build_error(group, group.rejection)
        else:
            message = f"no node could do it within the deadline. {self.nodes.failure_reason()}"
            error = request_error(Code.LOST, message, "no", self.nodes.leader)
        self._complete_call(group, call, None, error)

    # -- the session -----------------------------------------------------------------------------
    def _assign_sequences(self, group: CallGroup) -> bool:
        """Give the writes of a group their sequence numbers if they have none. Returns False if it
        must wait: for a session, or for room in its window."""
        if group.first_sequence and (
            group.maybe_applied or group.pending_count == len(group.calls)
        ):
            return True
        self._release_sequences(group)  # some have ended, and none was executed
        if self._session_queue:
            return False
        if not self._session.is_usable(self.now_us):
            self._open_session(group.last_deadline_us)
            return False
        group.drop_completed()
        group.first_sequence = self._session.allocate(len(group.calls), self.now_us, group.size)
        group.session = self._session.id
        return group.first_sequence > 0

    def _release_sequences(self, group: CallGroup) -> None:
        """The group needs its numbers no more: it has ended, or it was certainly not executed."""
        if group.first_sequence:
            if group.session == self._session.id:
                self._session.release(group.first_sequence)
            group.session = group.first_sequence = 0
            if self._session_queue:
                self._resume_queued_writes()

    def _resume_queued_writes(self) -> None:
        """Let the next flush send the waiting writes, if the session allows it now."""
        if self._session_queue:
            self.ready.extend(self._session_queue)
            self._session_queue.clear()

    def _open_session(self, deadline_us: int) -> None:
        if self._is_opening_session:
            return
        self._is_opening_session = True
        remaining_us = deadline_us - self.now_us
        timeout_us = max(
            remaining_us - _SESSION_MARGIN_US, 1
        )  # so its error is known when the write times out
        self.start(("open_session",), self._on_session_opened, timeout_us)

    def _on_session_opened(self, response: CallResult | None, error: RequestError | None) -> None:
        self._is_opening_session = False
        if response is not None:
            session, ttl_ms = response[0][:2]
            self._session.begin(session, ttl_ms * MS, self.now_us)
            self._resume_queued_writes()
            return
        assert error is not None
        code = error.code
        leader = error.leader
        reason = str(error) if error.applied == "no" else self.nodes.failure_reason()
        message = f"a write needs a session, and none could be opened: {reason}"
        waiting = self._session_queue
        self._session_queue = []
        for group in waiting:  # they were never sent
            self._fail_group(group, lambda: request_error(code, message, "no", leader))

    def close_session(self, done: DoneCallback, timeout_us: int) -> bool:
        """Ask the cluster to close the session. Returns False if there is none."""
        if not self._session.id:
            return False
        self.start(("close_session", self._session.id), done, timeout_us)
        return True

    # -- sending ---------------------------------------------------------------------------------
    def flush(self) -> Iterable[int]:
        """Send what is ready. Returns the endpoints that were sent something."""
        if not self.ready:
            return ()
        if self.now_us - self._members_requested_us >= _MEMBERS_INTERVAL_US:
            self._refresh_members()
        endpoints: set[int] = set()
        for group in self.ready:  # it grows meanwhile if a session must be opened
            if not group.pending_count:
                continue
            if group.needs_session and not self._assign_sequences(group):
                group.location = QUEUED
                self._wake_at(group, group.deadline_us)
                self._session_queue.append(group)
                continue
            for part in (
                self._split_reads(group)
                if group.pending_count > _READ_SPLIT_THRESHOLD
                else (group,)
            ):
                self._send(part)
                endpoints.add(part.location)
        self.ready.clear()
        self._open_groups.clear()
        if self._session_queue and self._pipeline:
            self._open_groups.update(
                (g.kind, g) for g in self._session_queue if g.pending_count and g.kind != ALONE
            )
        endpoints.discard(PAUSED)
        return endpoints

    def _split_reads(self, group: CallGroup) -> Iterable[CallGroup]:
        """Divide many new reads among the connected nodes."""
        count = min(len(self.nodes.connected()), -(-group.pending_count // _READ_SPLIT_THRESHOLD))
        if group.kind != READS or group.attempt_count or count < 2:
            return (group,)
        parts = [CallGroup(group.calls[0].name, READS) for _ in range(count)]
        self._groups.update(dict.fromkeys(parts))
        for place, call in enumerate(group.pending_calls()):
            parts[place % count].add(call)
        self._remove_group(group)
        return parts

    def _send(self, group: CallGroup) -> None:
        """Send a group as one message, or pause it if that is not possible now."""
        endpoint = self.nodes.choose(group, self.now_us)
        if endpoint is None:
            self._pause(group, _MAX_BACKOFF_US)
            return
        if self._certificate and self.nodes.endpoints[endpoint].next_present_us <= self.now_us:
            self._present_certificate(endpoint)
        if not group.first_sequence:
            group.drop_completed()
        self._last_message_id = message_id = self._last_message_id + 1
        session = self._session
        frame = group.frame(
            message_id,
            session.lowest if group.session == session.id else group.first_sequence,
            self.now_us,
            self._user,
        )
        group.location = endpoint  # set before sending, so that `fail_all` counts it as sent
        if not self._transport.send(endpoint, frame):
            self._pause(group, _BACKOFF_US)
            return
        self._attempts[message_id] = group, group.calls
        group.message_ids.append(message_id)
        group.missing_results = len(group.calls)
        group.attempt_count += 1
        group.avoid_endpoint = NO_ENDPOINT
        self._in_flight_bytes += len(frame) - group.sent_bytes
        group.sent_bytes = len(frame)
        wait_us = (
            _ATTEMPT_TIMEOUT_US
            if group.attempt_count <= _SHORT_ATTEMPTS
            else 2 * _ATTEMPT_TIMEOUT_US
        )
        wait_us += self._in_flight_bytes // MIB * _TIMEOUT_PER_MIB_US
        group.retry_at_us = self.now_us + wait_us + group.calls[0].wait_us
        self._wake_at(group, min(group.retry_at_us, group.deadline_us + _GRACE_US))

    def _make_ready(self, group: CallGroup) -> None:
        """Have the next flush send it."""
        group.location = READY
        group.wake_us = NEVER_US
        self.ready.append(group)

    def _pause(self, group: CallGroup, pause_us: int) -> None:
        group.location = PAUSED
        group.retry_at_us = self.now_us + pause_us
        self._wake_at(group, min(group.retry_at_us, group.deadline_us))

    def _present_certificate(self, endpoint: int) -> None:
        """Send the certificate, which must come before the first request on a connection."""
        self._last_message_id += 1
        node = self.nodes.endpoints[endpoint]
        node.present_message_id = self._last_message_id
        node.next_present_us = NEVER_US
        self._transport.send(
            endpoint, pack_message(self._last_message_id, (("present", self._certificate),))
        )

    # -- who leads -------------------------------------------------------------------------------
    def _request_members(self, endpoint: int) -> None:
        """Ask a node for the members. This tells its name, the leader, and new addresses."""
        self._members_requested_us = self.now_us
        if self._may_list_members:
            self.start(
                ("members",), partial(self._on_members, endpoint), _ATTEMPT_TIMEOUT_US, endpoint
            )

    def _on_members(
        self, endpoint: int, response: CallResult | None, _error: RequestError | None
    ) -> None:
        if response is None:
            return
        cluster = response[0]
        if endpoint in self.nodes.endpoints:
            self.nodes.endpoints[endpoint].node = cluster["node"]
        self.nodes.leader = cluster["leader"] or self.nodes.leader
        self.discovered_addresses = [member["client_address"] for member in cluster["members"]]

    def _refresh_members(self) -> None:
        """Ask any connected node for the members, so that a new leader becomes known even if no
        call fails. Nodes whose name is not known come first."""
        connected = self.nodes.connected()
        if connected:
            unnamed = [i for i in connected if not self.nodes.endpoints[i].node]
            self._request_members(self._rng.choice(unnamed or connected))

    # -- events of the connections ---------------------------------------------------------------
    def connected(self, endpoint: int) -> None:
        """The connection to an endpoint was made."""
        self.nodes.connect(endpoint)
        self._request_members(endpoint)
        for group in self._groups:
            if group.location == PAUSED:
                self._make_ready(group)

    def disconnected(self, endpoint: int, reason: str) -> None:
        """The connection to an endpoint has ended. What was sent there may or may not have
        arrived."""
        self.nodes.endpoints[endpoint].connected = False
        self.nodes.endpoints[endpoint].failure_reason = reason
        for group in list(self._groups):
            if group.location == endpoint:
                self._handle_lost_attempt(group)

    def _handle_lost_attempt(self, group: CallGroup) -> None:
        """An attempt got no answer. Send the group again if that is allowed, else end it."""
        group.maybe_applied = True
        group.avoid_endpoint = group.location
        self.nodes.forget_if_leader(group.location)
        self.nodes.avoid(group.location, self.now_us)
        if group.is_retry_safe and self.now_us < group.last_deadline_us:
            self._make_ready(group)
        elif group.is_retry_safe:
            for call in group.pending_calls():
                self._time_out(group, call)
            self._remove_group(group)
        else:
            message = "no answer came: it may or may not have been applied"
            leader = self.nodes.leader
            self._fail_group(group, lambda: request_error(Code.LOST, message, "unknown", leader))

    def received(self, endpoint: int, frame: bytes) -> None:
        """Handle a message from an endpoint. What is malformed or answers nothing is ignored."""
        for reply in read_replies(frame):
            rejections = {} if reply.errors is None else _parse_rejections(reply)
            attempt = self._attempts.get(reply.id)
            if rejections is None:
                continue
            if attempt is None:
                if reply.id == self.nodes.endpoints[endpoint].present_message_id:
                    self._handle_present_reply(endpoint, rejections)
            elif None in rejections:
                self._handle_rejection(attempt[0], reply.id, rejections[None])
            else:
                self._handle_results(endpoint, *attempt, reply, rejections)

    def _handle_results(
        self,
        endpoint: int,
        group: CallGroup,
        calls: list[Call],
        reply: Reply,
        rejections: _Rejections,
    ) -> None:
        """Handle the results of some calls of a message."""
        message_id, place, _errors, revision, results, _lag_ms = reply
        if not 0 <= place <= len(calls) - len(results):
            return
        node = self.nodes.endpoints[endpoint].node
        for location, result in enumerate(results, place):
            call = calls[location]
            if call.done is None:
                continue
            if location in rejections:
                self._handle_call_error(group, call, message_id, rejections[location])
            else:
                call.done((result, revision, node), None)
                call.done = None
                group.pending_count -= 1
        if not group.pending_count:
            self._remove_group(group)
        elif message_id == group.message_ids[-1]:
            group.missing_results -= len(results)
            if group.missing_results <= 0 and group.rejection is not None:
                self._handle_rejection(group, message_id, group.rejection)

    def _handle_call_error(
        self, group: CallGroup, call: Call, message_id: int, rejection: dict[str, Any]
    ) -> None:
        """Handle the error of one call in a message. In a session it is the result of executing the
        write, so it holds for all attempts."""
        error = parse_error(rejection)
        if group.needs_session:
            self._complete_call(group, call, None, error)
        elif error.code is Code.DENIED and self._is_renewed_since(message_id):
            group.rejection = rejection  # the new credentials may be accepted
        elif error.retry == "never":
            self._complete_call(group, call, None, self._build_error(group, rejection))
        else:
            group.rejection = rejection  # the call is sent again when the others have their answers

    def _handle_present_reply(self, endpoint: int, rejections: _Rejections) -> None:
        node = self.nodes.endpoints[endpoint]
        if not rejections:
            node.denial = None
            return
        rejection = next(iter(rejections.values()))
        if parse_error(rejection).retry != "never" or self.reload_certificate():
            node.next_present_us = 0  # the calls get their own refusals, and are repeated
            return
        node.denial = rejection
        node.next_present_us = self.now_us + _PRESENT_RETRY_US
        # What was sent before it is answered. A write waits for its own refusal, because another
        # program with this key may have shown a valid certificate in between.
        for group in list(self._groups):
            if (
                group.location == endpoint
                and not group.is_write
                and group.message_ids[-1] > node.present_message_id
            ):
                self._handle_denial(group, rejection)

    def _handle_denial(self, group: CallGroup, rejection: dict[str, Any]) -> None:
        """End a group with a node's refusal of the certificate. But that node's clock may be wrong,
        so the nodes that have not refused it are asked first."""
        has_alternative = any(
            e.connected and e.denial is None for e in self.nodes.endpoints.values()
        )
        if has_alternative and group.pinned_endpoint is None:
            self._make_ready(group)
        else:
            self._fail_group(group, partial(self._build_error, group, rejection))

    def reload_certificate(self) -> bool:
        """Read the certificate files again. Returns whether there is another certificate, which is
        then presented to all nodes."""
        certificate = self._transport.reload_credentials()
        if certificate is None:
            return False
        self._certificate, self._last_id_before_reload = certificate, self._last_message_id
        self._session_before_reload = self._session.id
        for endpoint in self.nodes.endpoints.values():
            endpoint.present_message_id = 0
            endpoint.next_present_us = 0
            endpoint.denial = None
        return True

    def _handle_rejection(
        self, group: CallGroup, message_id: int, rejection: dict[str, Any]
    ) -> None:
        """Handle the refusal of a whole message, or of all its calls that have no result."""
        if group.location < 0 or group.message_ids[-1] != message_id:
            return  # it was sent again, or will be
        endpoint = group.location
        del self._attempts[group.message_ids.pop()]
        error = parse_error(rejection)
        self.nodes.leader = error.leader or self.nodes.leader
        group.maybe_applied |= error.applied != "no"
        if error.code is Code.CERTIFICATE_NEEDED:
            node = self.nodes.endpoints[endpoint]
            if (denial := node.last_denial()) is not None and not self.reload_certificate():
                self._handle_denial(group, denial)
                return
            if (
                node.present_message_id < message_id
            ):  # else the answer to a later `present` is on its way
                node.next_present_us = 0
        if self._retry_immediately(group, message_id, error):
            return
        if error.applied == "no":
            group.rejection = rejection
        may_retry = error.retry != "never" and (error.applied == "no" or group.is_retry_safe)
        if may_retry and group.attempt_count < _MAX_ATTEMPTS.get(error.code, NEVER_US):
            self._back_off(group, endpoint, error)
        else:
            self._fail_group(group, lambda: self._build_error(group, rejection))

    def _retry_immediately(self, group: CallGroup, message_id: int, error: RequestError) -> bool:
        """Handle the errors of a node that does not know or accept the certificate any more, and of
        a cluster that does not know the session. Returns whether the group is sent again."""
        is_inherited = (
            message_id > self._last_id_before_reload
            and 0 < group.session == self._session_before_reload
        )
        is_session_lost = error.code is Code.SESSION_LOST or (
            error.code is Code.DENIED and is_inherited
        )
        is_unauthenticated = error.code is Code.CERTIFICATE_NEEDED and bool(self._certificate)
        is_denied = error.code is Code.DENIED and (error.applied == "no" or group.is_retry_safe)
        if is_session_lost and group.session == self._session.id:
            self._session.id = 0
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
        """Whether the files have another certificate than this message was sent with."""
        return message_id <= self._last_id_before_reload or self.reload_certificate()

    def _back_off(self, group: CallGroup, endpoint: int, error: RequestError) -> None:
        if error.retry == "other":
            group.avoid_endpoint = endpoint
        if error.retry == "other" or error.code in (Code.FORMING, Code.NO_LEADER):
            self.nodes.forget_if_leader(endpoint)
        if error.retry == "same" and group.attempt_count < 3:
            self._pause(group, 1 * MS)
        else:
            max_pause_us = min(_BACKOFF_US << min(group.attempt_count, 10), _MAX_BACKOFF_US)
            self._pause(group, self._rng.randint(max_pause_us // 2, max_pause_us))

    # -- time ------------------------------------------------------------------------------------
    @property
    def wake_us(self) -> int | None:
        """When `run_timers` must be called at the latest; None: no call is under way."""
        return self._next_timer_us if self._groups else None

    def _wake_at(self, group: CallGroup, when_us: int) -> None:
        group.wake_us = when_us
        if when_us < self._next_timer_us:
            self._next_timer_us = when_us

    def run_timers(self) -> None:
        """Handle the timers that are due: deadlines, missing answers and pauses."""
        if self.now_us < self._next_timer_us:
            return
        self._next_timer_us = NEVER_US
        for group in list(self._groups):
            if group.wake_us <= self.now_us:
                self._handle_timer(group)
            else:
                self._wake_at(group, group.wake_us)

    def _handle_timer(self, group: CallGroup) -> None:
        grace_us = _GRACE_US if group.location >= 0 else 0
        if group.deadline_us + grace_us <= self.now_us:
            for call in group.pending_calls():
                if call.deadline_us + grace_us <= self.now_us:
                    self._time_out(group, call)
            if not group.pending_count:
                self._remove_group(group)
                return
            group.deadline_us = min(call.deadline_us for call in group.pending_calls())
        next_us = group.deadline_us + grace_us
        if group.location == QUEUED:
            self._wake_at(group, next_us)
        elif self.now_us < group.retry_at_us:
            self._wake_at(group, min(group.retry_at_us, next_us))
        elif group.location == PAUSED:
            self._make_ready(group)
        elif self.now_us < group.last_deadline_us:
            self._handle_lost_attempt(group)
        else:
            self._wake_at(group, next_us)


def _ignore(_response: CallResult | None, _error: RequestError | None) -> None:
    """The `done` of a call whose outcome does not matter."""


def _parse_rejections(reply: Reply) -> _Rejections | None:
    """Return the errors in a reply by place, None if they are malformed."""
    rejections: _Rejections = {}
    if type(reply.errors) is not tuple:
        return None
    for fields in reply.errors:
        place = fields.get("place") if type(fields) is dict else b""
        if place is not None and type(place) is not int:
            return None
        rejections[place] = fields
    return rejections
