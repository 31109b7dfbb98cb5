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
    ANY,
    PAUSED,
    QUEUED,
    READS,
    READY,
    Answer,
    Call,
    CallGroup,
    Done,
)
from dkv.client.node_choice import NodeChoice
from dkv.client.session import SessionNumbers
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
from dkv.protocol.frames import Op, Reply, pack_message, read_replies

_TRY_US = 1_500 * MS  # after this time without an answer, another node is asked
_SHORT_TRIES = 2  # later attempts may take twice the time
_GRACE_US = 250 * MS  # nodes answer until the deadline, and that answer needs time to arrive
_BACKOFF_US = 20 * MS
_BACKOFF_US_MAX = 500 * MS
# Errors that need a person's help, and how often to try. (5 tries take 0.6 s: if only the leader's
# disk is full, another leader may help.)
_TRIES_MAX = {Code.DISK_LOW: 5, Code.QUOTA: 5, Code.SESSIONS_FULL: 1}
_MEMBERS_EVERY_US = 5_000 * MS  # how often to ask for the members and the leader while in use
_EARLIER_US = 50 * MS
# For each MiB without an answer. A message counts as unanswered only after all that was sent before
# it had time. Else large puts are sent again and again while the first attempts are on their way.
_PATIENCE_PER_MIB_US = 250 * MS
_FORGOTTEN_MAX = 4  # how often a call is sent again at once after a lost session or certificate
_PRESENT_AGAIN_US = 1_000 * MS  # after a node has refused the certificate
_READS_TOGETHER = 16  # more reads that start together are divided among the nodes

# The errors in a reply, by place. The place None stands for the whole message.
_Refusals = dict[int | None, dict[str, Any]]


class Wire(Protocol):
    """The connections, one per endpoint."""

    def send(self, endpoint: int, frame: bytes) -> bool:
        """Send a message. Returns False if the connection does not take it now."""

    def renew_credentials(self) -> bytes | None:
        """Return the certificate to present from now on, or None if there is no other one."""


class Core:
    """`now_us` must be set to the present time before any other call.

    `pipeline` False: send one operation per message, for comparison."""

    def __init__(
        self,
        addresses: list[str],
        wire: Wire,
        rng: Random,
        *,
        certificate: bytes = b"",
        pipeline: bool = True,
        user: bytes = b"",
        may_list_members: bool = True,
    ) -> None:
        self.nodes = NodeChoice(addresses, rng)
        self._wire = wire
        self._rng = rng
        self._certificate = certificate
        self._pipeline = pipeline
        self._user = user
        self._may_list_members = may_list_members
        self._ids = 0
        self._renewed_after = 0  # the last message that was sent with an earlier certificate
        self._earlier_session = 0  # opened with an earlier certificate, perhaps of another name
        self._groups: dict[CallGroup, None] = {}  # those with calls that have not ended
        self._attempts: dict[int, tuple[CallGroup, list[Call]]] = {}  # by the message's id
        self._unanswered_bytes = 0
        self._session = SessionNumbers()
        self._is_opening = False
        self.ready: list[CallGroup] = []  # the next flush sends them
        self._queue: list[CallGroup] = []  # wait for the session, or for room in its window
        self._growing: dict[str, CallGroup] = {}  # those that take more calls, by their kind
        self._next_us = NEVER_US  # no timer is due earlier
        self.found: list[str] = []  # the members' client addresses, as last told by a node
        self._asked_members_us = 0
        self.now_us = 0

    def add_endpoint(self, address: str) -> int:
        """Add an endpoint and return its number."""
        return self.nodes.add(address)

    def forget_endpoint(self, number: int) -> None:
        """Remove an endpoint that is not connected, so no call waits for its answer."""
        del self.nodes.endpoints[number]

    # -- calls -----------------------------------------------------------------------------------
    def start(self, op: Op, done: Done, timeout_us: int, only: int | None = None) -> Call:
        """Make a call and begin it. `done` will get the answer or the error. `only`: the endpoint
        that must be asked."""
        call = Call(op, done, self.now_us + timeout_us, only)
        self.begin(call)
        return call

    def begin(self, call: Call) -> None:
        """Begin a call, unless it has ended already. The next `flush` sends it."""
        if call.done is None:
            return
        group = self._growing.get(call.kind)
        if group is not None and group.add(call):
            if group.at == QUEUED and call.deadline_us < group.wake_us:
                self._wake_at(group, call.deadline_us)
            return
        group = CallGroup(call.name, call.kind, call.only)
        self._groups[group] = None
        self.ready.append(group)
        if call.kind != ALONE and self._pipeline:
            self._growing[call.kind] = group
        group.add(call)

    def cancel(self, call: Call) -> None:
        """Forget a call. It is not sent again, unless other writes in its message need that. What
        was sent may still be executed. The next `flush` withdraws a poll that waits at a node; if
        the cluster does not know that operation, the poll stays there until its time is over."""
        if call.done is None:
            return
        call.done, group = None, call.group
        if group is not None:
            group.open -= 1
            if not group.open:
                self._forget(group)
            if call.name == "watch" and call.wait_us and group.at >= 0 and group.attempts:
                self.start(("withdraw", group.attempts[-1]), _ignore, _TRY_US, group.at)

    def end(self, why: str, *, for_good: bool = False) -> None:
        """End all calls with an error that says `why`. `for_good`: a retry would fail as well.

        This works even after an exception has interrupted the core at any point, because a call
        loses its `done` only after that was called."""
        self._queue.clear()
        for group in list(self._groups):
            for call in group.open_calls():
                if group.is_write and (group.unsure or group.at >= 0):
                    message = f"{why}; it may or may not have been applied"
                    error: RequestError = Uncertain(Code.LOST, message, "unknown")
                else:
                    error = (Rejected if for_good else Unavailable)(Code.LOST, why)
                error.retry = "never" if for_good else "same"
                self._end_call(group, call, None, error)
            self._forget(group)
        self.ready.clear()
        self._growing.clear()

    @staticmethod
    def _end_call(
        group: CallGroup, call: Call, answer: Answer | None, error: RequestError | None
    ) -> None:
        if call.done is not None:
            call.done(answer, error)
            call.done = None  # only after it was called: see `end`
            group.open -= 1

    def _end_all(self, group: CallGroup, error: Callable[[], RequestError]) -> None:
        """End the calls of a group that have not ended, each with its own error."""
        for call in group.open_calls():
            self._end_call(group, call, None, error())
        self._forget(group)

    def _forget(self, group: CallGroup) -> None:
        """Remove a group whose calls have ended."""
        if group not in self._groups:
            return
        del self._groups[group]
        if self._growing.get(group.kind) is group:
            del self._growing[group.kind]
        group.calls = []  # they refer to the group, and would wait for the garbage collector
        for number in group.attempts:
            self._attempts.pop(number, None)
        self._unanswered_bytes -= group.sent_bytes
        self._release_numbers(group)

    def _error_of(self, group: CallGroup, refusal: dict[str, Any]) -> RequestError:
        """Return the error after a refusal. If a retry was refused, an earlier attempt may still
        have been executed, so the outcome is unknown. A read is never in doubt."""
        error = parse_error(refusal)
        applied: Applied = error.applied if group.is_write else "no"
        if group.is_write and group.unsure and applied == "no":
            applied = "unknown"
        if applied == error.applied:
            return error
        return request_error(error.code, str(error), applied, error.leader)

    def _give_up(self, group: CallGroup, call: Call) -> None:
        """End a call at its deadline, with what is known from all attempts."""
        if group.is_write and (group.unsure or group.at >= 0):
            message = "no answer within the deadline: it may or may not have been applied"
            error = request_error(Code.TIMEOUT, message, "unknown", self.nodes.leader)
        elif group.refusal is not None:
            error = self._error_of(group, group.refusal)
        else:
            message = f"no node could do it within the deadline. {self.nodes.why_not()}"
            error = request_error(Code.LOST, message, "no", self.nodes.leader)
        self._end_call(group, call, None, error)

    # -- the session -----------------------------------------------------------------------------
    def _is_numbered(self, group: CallGroup) -> bool:
        """Give the writes of a group their sequence numbers if they have none. Returns False if it
        must wait: for a session, or for room in its window."""
        if group.first and (group.unsure or group.open == len(group.calls)):
            return True
        self._release_numbers(group)  # some have ended, and none was executed
        if self._queue:
            return False
        if not self._session.is_usable(self.now_us):
            self._open_session(group.last_us)
            return False
        group.drop_ended()
        group.first = self._session.number(len(group.calls), self.now_us, group.size)
        group.session = self._session.id
        return group.first > 0

    def _release_numbers(self, group: CallGroup) -> None:
        """The group needs its numbers no more: it has ended, or it was certainly not executed."""
        if group.first:
            if group.session == self._session.id:
                self._session.answered(group.first)
            group.session = group.first = 0
            if self._queue:
                self._serve_queue()

    def _serve_queue(self) -> None:
        """Let the next flush send the waiting writes, if the session allows it now."""
        if self._queue:
            self.ready.extend(self._queue)
            self._queue.clear()

    def _open_session(self, deadline_us: int) -> None:
        if self._is_opening:
            return
        self._is_opening = True
        left_us = deadline_us - self.now_us
        timeout_us = max(left_us - _EARLIER_US, 1)  # so its error is known when the write times out
        self.start(("open_session",), self._opened, timeout_us)

    def _opened(self, answer: Answer | None, error: RequestError | None) -> None:
        self._is_opening = False
        if answer is not None:
            session, ttl_ms = answer[0][:2]
            self._session.begin(session, ttl_ms * MS, self.now_us)
            self._serve_queue()
            return
        assert error is not None
        code = error.code
        leader = error.leader
        why = str(error) if error.applied == "no" else self.nodes.why_not()
        message = f"a write needs a session, and none could be opened: {why}"
        waiting = self._queue
        self._queue = []
        for group in waiting:  # they were never sent
            self._end_all(group, lambda: request_error(code, message, "no", leader))

    def close_session(self, done: Done, timeout_us: int) -> bool:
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
        if self.now_us - self._asked_members_us >= _MEMBERS_EVERY_US:
            self._ask_any_for_members()
        endpoints: set[int] = set()
        for group in self.ready:  # it grows meanwhile if a session must be opened
            if not group.open:
                continue
            if group.is_numbered and not self._is_numbered(group):
                group.at = QUEUED
                self._wake_at(group, group.deadline_us)
                self._queue.append(group)
                continue
            for part in self._divided(group) if group.open > _READS_TOGETHER else (group,):
                self._send(part)
                endpoints.add(part.at)
        self.ready.clear()
        self._growing.clear()
        if self._queue and self._pipeline:
            self._growing.update((g.kind, g) for g in self._queue if g.open and g.kind != ALONE)
        endpoints.discard(PAUSED)
        return endpoints

    def _divided(self, group: CallGroup) -> Iterable[CallGroup]:
        """Divide many new reads among the connected nodes."""
        count = min(len(self.nodes.connected()), -(-group.open // _READS_TOGETHER))
        if group.kind != READS or group.tries or count < 2:
            return (group,)
        parts = [CallGroup(group.calls[0].name, READS) for _ in range(count)]
        self._groups.update(dict.fromkeys(parts))
        for place, call in enumerate(group.open_calls()):
            parts[place % count].add(call)
        self._forget(group)
        return parts

    def _send(self, group: CallGroup) -> None:
        """Send a group as one message, or pause it if that is not possible now."""
        endpoint = self.nodes.choose(group, self.now_us)
        if endpoint is None:
            self._pause(group, _BACKOFF_US_MAX)
            return
        if self._certificate and self.nodes.endpoints[endpoint].present_us <= self.now_us:
            self._present(endpoint)
        if not group.first:
            group.drop_ended()
        self._ids = number = self._ids + 1
        session = self._session
        frame = group.frame(
            number,
            session.lowest if group.session == session.id else group.first,
            self.now_us,
            self._user,
        )
        group.at = endpoint  # set before sending, so that `end` counts it as sent
        if not self._wire.send(endpoint, frame):
            self._pause(group, _BACKOFF_US)
            return
        self._attempts[number] = group, group.calls
        group.attempts.append(number)
        group.awaited = len(group.calls)
        group.tries += 1
        group.avoid = ANY
        self._unanswered_bytes += len(frame) - group.sent_bytes
        group.sent_bytes = len(frame)
        wait_us = _TRY_US if group.tries <= _SHORT_TRIES else 2 * _TRY_US
        wait_us += self._unanswered_bytes // MIB * _PATIENCE_PER_MIB_US
        group.try_until_us = self.now_us + wait_us + group.calls[0].wait_us
        self._wake_at(group, min(group.try_until_us, group.deadline_us + _GRACE_US))

    def _make_ready(self, group: CallGroup) -> None:
        """Have the next flush send it."""
        group.at = READY
        group.wake_us = NEVER_US
        self.ready.append(group)

    def _pause(self, group: CallGroup, pause_us: int) -> None:
        group.at = PAUSED
        group.try_until_us = self.now_us + pause_us
        self._wake_at(group, min(group.try_until_us, group.deadline_us))

    def _present(self, endpoint: int) -> None:
        """Send the certificate, which must come before the first request on a connection."""
        self._ids += 1
        known = self.nodes.endpoints[endpoint]
        known.presented = self._ids
        known.present_us = NEVER_US
        self._wire.send(endpoint, pack_message(self._ids, (("present", self._certificate),)))

    # -- who leads -------------------------------------------------------------------------------
    def _ask_members(self, endpoint: int) -> None:
        """Ask a node for the members. This tells its name, the leader, and new addresses."""
        self._asked_members_us = self.now_us
        if self._may_list_members:
            self.start(("members",), partial(self._learn_members, endpoint), _TRY_US, endpoint)

    def _learn_members(
        self, endpoint: int, answer: Answer | None, _error: RequestError | None
    ) -> None:
        if answer is None:
            return
        peer_list = answer[0]
        if endpoint in self.nodes.endpoints:
            self.nodes.endpoints[endpoint].node = peer_list["node"]
        self.nodes.leader = peer_list["leader"] or self.nodes.leader
        self.found = [m["client_address"] for m in peer_list["members"]]

    def _ask_any_for_members(self) -> None:
        """Ask any connected node for the members, so that a new leader becomes known even if no
        call fails. Nodes whose name is not known come first."""
        connected = self.nodes.connected()
        if connected:
            unnamed = [i for i in connected if not self.nodes.endpoints[i].node]
            self._ask_members(self._rng.choice(unnamed or connected))

    # -- events of the connections ---------------------------------------------------------------
    def connected(self, endpoint: int) -> None:
        """The connection to an endpoint was made."""
        self.nodes.connect(endpoint)
        self._ask_members(endpoint)
        for group in self._groups:
            if group.at == PAUSED:
                self._make_ready(group)

    def disconnected(self, endpoint: int, why: str) -> None:
        """The connection to an endpoint has ended. What was sent there may or may not have
        arrived."""
        self.nodes.endpoints[endpoint].connected = False
        self.nodes.endpoints[endpoint].why_not = why
        for group in list(self._groups):
            if group.at == endpoint:
                self._lost(group)

    def _lost(self, group: CallGroup) -> None:
        """An attempt got no answer. Send the group again if that is allowed, else end it."""
        group.unsure = True
        group.avoid = group.at
        self.nodes.doubt(group.at)
        self.nodes.avoid(group.at, self.now_us)
        if group.may_repeat and self.now_us < group.last_us:
            self._make_ready(group)
        elif group.may_repeat:
            for call in group.open_calls():
                self._give_up(group, call)
            self._forget(group)
        else:
            message = "no answer came: it may or may not have been applied"
            leader = self.nodes.leader
            self._end_all(group, lambda: request_error(Code.LOST, message, "unknown", leader))

    def received(self, endpoint: int, frame: bytes) -> None:
        """Handle a message from an endpoint. What is malformed or answers nothing is ignored."""
        for reply in read_replies(frame):
            refusals = {} if reply.errors is None else _refusals_of(reply)
            attempt = self._attempts.get(reply.id)
            if refusals is None:
                continue
            if attempt is None:
                if reply.id == self.nodes.endpoints[endpoint].presented:
                    self._certificate_judged(endpoint, refusals)
            elif None in refusals:
                self._refused(attempt[0], reply.id, refusals[None])
            else:
                self._answered(endpoint, *attempt, reply, refusals)

    def _answered(
        self,
        endpoint: int,
        group: CallGroup,
        calls: list[Call],
        reply: Reply,
        refusals: _Refusals,
    ) -> None:
        """Handle the results of some calls of a message."""
        number, place, _errors, revision, results, _lag_ms = reply
        if not 0 <= place <= len(calls) - len(results):
            return
        node = self.nodes.endpoints[endpoint].node
        for at, result in enumerate(results, place):
            call = calls[at]
            if call.done is None:
                continue
            if at in refusals:
                self._refused_one(group, call, number, refusals[at])
            else:
                call.done((result, revision, node), None)
                call.done = None
                group.open -= 1
        if not group.open:
            self._forget(group)
        elif number == group.attempts[-1]:
            group.awaited -= len(results)
            if group.awaited <= 0 and group.refusal is not None:
                self._refused(group, number, group.refusal)

    def _refused_one(
        self, group: CallGroup, call: Call, number: int, refusal: dict[str, Any]
    ) -> None:
        """Handle the error of one call in a message. In a session it is the result of executing the
        write, so it holds for all attempts."""
        error = parse_error(refusal)
        if group.is_numbered:
            self._end_call(group, call, None, error)
        elif error.code is Code.DENIED and self._is_renewed_since(number):
            group.refusal = refusal  # the new credentials may be accepted
        elif error.retry == "never":
            self._end_call(group, call, None, self._error_of(group, refusal))
        else:
            group.refusal = refusal  # the call is sent again when the others have their answers

    def _certificate_judged(self, endpoint: int, refusals: _Refusals) -> None:
        known = self.nodes.endpoints[endpoint]
        if not refusals:
            known.denied = None
            return
        refusal = next(iter(refusals.values()))
        if parse_error(refusal).retry != "never" or self.renew_certificate():
            known.present_us = 0  # the calls get their own refusals, and are repeated
            return
        known.denied = refusal
        known.present_us = self.now_us + _PRESENT_AGAIN_US
        # What was sent before it is answered. A write waits for its own refusal, because another
        # program with this key may have shown a valid certificate in between.
        for group in list(self._groups):
            if group.at == endpoint and not group.is_write and group.attempts[-1] > known.presented:
                self._deny(group, refusal)

    def _deny(self, group: CallGroup, refusal: dict[str, Any]) -> None:
        """End a group with a node's refusal of the certificate. But that node's clock may be wrong,
        so the nodes that have not refused it are asked first."""
        others = any(e.connected and e.denied is None for e in self.nodes.endpoints.values())
        if others and group.only is None:
            self._make_ready(group)
        else:
            self._end_all(group, partial(self._error_of, group, refusal))

    def renew_certificate(self) -> bool:
        """Read the certificate files again. Returns whether there is another certificate, which is
        then presented to all nodes."""
        renewed = self._wire.renew_credentials()
        if renewed is None:
            return False
        self._certificate, self._renewed_after = renewed, self._ids
        self._earlier_session = self._session.id
        for endpoint in self.nodes.endpoints.values():
            endpoint.presented = 0
            endpoint.present_us = 0
            endpoint.denied = None
        return True

    def _refused(self, group: CallGroup, number: int, refusal: dict[str, Any]) -> None:
        """Handle the refusal of a whole message, or of all its calls that have no result."""
        if group.at < 0 or group.attempts[-1] != number:
            return  # it was sent again, or will be
        endpoint = group.at
        del self._attempts[group.attempts.pop()]
        error = parse_error(refusal)
        self.nodes.leader = error.leader or self.nodes.leader
        group.unsure |= error.applied != "no"
        if error.code is Code.CERTIFICATE_NEEDED:
            known = self.nodes.endpoints[endpoint]
            if (denial := known.last_denial()) is not None and not self.renew_certificate():
                self._deny(group, denial)
                return
            if known.presented < number:  # else the answer to a later `present` is on its way
                known.present_us = 0
        if self._is_forgotten(group, number, error):
            return
        if error.applied == "no":
            group.refusal = refusal
        again = error.retry != "never" and (error.applied == "no" or group.may_repeat)
        if again and group.tries < _TRIES_MAX.get(error.code, NEVER_US):
            self._back_off(group, endpoint, error)
        else:
            self._end_all(group, lambda: self._error_of(group, refusal))

    def _is_forgotten(self, group: CallGroup, number: int, error: RequestError) -> bool:
        """Handle the errors of a node that does not know or accept the certificate any more, and of
        a cluster that does not know the session. Returns whether the group is sent again."""
        is_inherited = number > self._renewed_after and 0 < group.session == self._earlier_session
        is_lost = error.code is Code.SESSION_LOST or (error.code is Code.DENIED and is_inherited)
        is_guest = error.code is Code.CERTIFICATE_NEEDED and bool(self._certificate)
        is_denied = error.code is Code.DENIED and (error.applied == "no" or group.may_repeat)
        if is_lost and group.session == self._session.id:
            self._session.id = 0
        if group.forgotten >= _FORGOTTEN_MAX:
            return False
        if is_lost and group.first and error.applied == "no" and not group.unsure:
            self._release_numbers(group)
        elif not (is_guest or (is_denied and self._is_renewed_since(number))):
            return False
        group.forgotten += 1
        self._make_ready(group)
        return True

    def _is_renewed_since(self, number: int) -> bool:
        """Whether the files have another certificate than this message was sent with."""
        return number <= self._renewed_after or self.renew_certificate()

    def _back_off(self, group: CallGroup, endpoint: int, error: RequestError) -> None:
        if error.retry == "other":
            group.avoid = endpoint
        if error.retry == "other" or error.code in (Code.FORMING, Code.NO_LEADER):
            self.nodes.doubt(endpoint)
        if error.retry == "same" and group.tries < 3:
            self._pause(group, 1 * MS)
        else:
            longest = min(_BACKOFF_US << min(group.tries, 10), _BACKOFF_US_MAX)
            self._pause(group, self._rng.randint(longest // 2, longest))

    # -- time ------------------------------------------------------------------------------------
    @property
    def wake_us(self) -> int | None:
        """When `tick` must be called at the latest; None: no call is under way."""
        return self._next_us if self._groups else None

    def _wake_at(self, group: CallGroup, when_us: int) -> None:
        group.wake_us = when_us
        if when_us < self._next_us:
            self._next_us = when_us

    def tick(self) -> None:
        """Handle the timers that are due: deadlines, missing answers and pauses."""
        if self.now_us < self._next_us:
            return
        self._next_us = NEVER_US
        for group in list(self._groups):
            if group.wake_us <= self.now_us:
                self._due(group)
            else:
                self._wake_at(group, group.wake_us)

    def _due(self, group: CallGroup) -> None:
        grace_us = _GRACE_US if group.at >= 0 else 0
        if group.deadline_us + grace_us <= self.now_us:
            for call in group.open_calls():
                if call.deadline_us + grace_us <= self.now_us:
                    self._give_up(group, call)
            if not group.open:
                self._forget(group)
                return
            group.deadline_us = min(call.deadline_us for call in group.open_calls())
        next_us = group.deadline_us + grace_us
        if group.at == QUEUED:
            self._wake_at(group, next_us)
        elif self.now_us < group.try_until_us:
            self._wake_at(group, min(group.try_until_us, next_us))
        elif group.at == PAUSED:
            self._make_ready(group)
        elif self.now_us < group.last_us:
            self._lost(group)
        else:
            self._wake_at(group, next_us)


def _ignore(_answer: Answer | None, _error: RequestError | None) -> None:
    """The `done` of a call whose outcome does not matter."""


def _refusals_of(reply: Reply) -> _Refusals | None:
    """Return the errors in a reply by place, None if they are malformed."""
    refusals: _Refusals = {}
    if type(reply.errors) is not tuple:
        return None
    for each in reply.errors:
        place = each.get("place") if type(each) is dict else b""
        if place is not None and type(place) is not int:
            return None
        refusals[place] = each
    return refusals
