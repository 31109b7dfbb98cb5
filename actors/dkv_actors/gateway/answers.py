"""Answers and refuses pending requests, and decides what a refusal says of the outcome."""

from typing import Any

from dkv.counters import Counters
from dkv.errors import Applied as Known
from dkv.errors import Code
from dkv.kv.response import OperationFailure, has_errors, unpack_response
from dkv.limits import MAX_DETAILED_ERRORS, MS
from dkv.messages.entries import Caller
from dkv.protocol.errors import InvalidRequestError
from dkv.protocol.ops import OPERATIONS, from_wire
from dkv.protocol.schema import RawOp
from dkv.protocol.txn import read_txn
from dkv_actors.gateway import replies
from dkv_actors.gateway.admission import Admission, Refusal
from dkv_actors.gateway.audit import Audit
from dkv_actors.gateway.pending import PendingRequest, PendingRequests, ReplyAddress
from dkv_actors.gateway.request_stats import RequestStats
from dkv_actors.gateway.turn import Turn

UNREAD = "this connection has not read its earlier replies"
_FOREIGN_SESSION = "this session belongs to another name: open a new one"
# Why a valid operation is refused, by code and operation ("": any other).
_REASONS = {
    (Code.INVALID, ""): "its arguments contradict each other",
    (Code.INVALID, "copy"): "neither prefix may begin with the other",
    (Code.INVALID, "txn"): (
        "a transaction must not change a key twice, write a key that it deletes or copies, put "
        "under a lease that it revokes, or have arguments that contradict each other"
    ),
    (Code.CONDITION_FAILED, "add"): "the value or the sum is no decimal integer of 64 bits",
    (Code.CONDITION_FAILED, "txn"): (
        "either `add` has found no integer, or a put cannot keep the lease or value of an absent "
        "key, or a key is not at `expected`"
    ),
    (Code.TOO_LARGE, ""): "a key or value that it would write is too long",
    **{
        (Code.INVALID, op): "no certificate can have this name"
        for op in OPERATIONS
        if "access_" in op
    },
    (Code.TOO_LARGE, "access_grant"): "all grants together have at most 1 MiB: forget some names",
    (Code.TOO_LARGE, "access_remove"): "all grants together have at most 1 MiB: forget some names",
    (
        Code.INVALID,
        "access_user",
    ): "a user needs a valid name, and the role admin, writer or reader",
    (Code.CONDITION_FAILED, "access_token_key"): "the user no longer has this password",
    (Code.TOO_LARGE, "access_user"): "a cluster has at most 1,000 users",
    (Code.TOO_LARGE, "access_revoke"): "the list of revocations is full",
    (Code.TXN_TOO_LARGE, "revoke"): "its message has already deleted 32,768 keys: send it again",
    (Code.TXN_TOO_LARGE, ""): "it would touch over 4,096 keys, or read or copy over 1 MiB",
}


class Answers:
    """`admission` explains what was wrong with an operation that the state machine has refused."""

    def __init__(
        self,
        turn: Turn,
        pending_requests: PendingRequests,
        admission: Admission,
        counters: Counters,
        slow_us: int,
    ) -> None:
        self._turn = turn
        self._pending_requests = pending_requests
        self._admission = admission
        self.stats = RequestStats(slow_us)
        self.audit = Audit(turn, counters)
        self.heard_us: int | None = None  # when this node last heard from a leader

    def answer(self, pending: PendingRequest, packed: bytes) -> None:
        """Send the state machine's answer to the client."""
        self._pending_requests.close(pending)
        self.reply(pending, packed)

    def answer_first(self, pending: PendingRequest, packed: bytes, left: int) -> None:
        """Send the answer to a request's first gets; the last `left` of them still wait."""
        names = pending.names
        reply_to = pending.reply_to
        pending.names = names[:-left]
        self.reply(pending, packed)
        pending.names = names[-left:]
        place = reply_to.place + len(names) - left
        pending.reply_to = reply_to._replace(place=place, is_whole=False)

    def reply(self, pending: PendingRequest, packed: bytes) -> None:
        """Like `answer`, for a request that was never opened."""
        turn = self._turn
        reply_to = pending.reply_to
        if has_errors(packed):
            reply = self._with_errors(pending, packed)
        else:
            self.stats.answered(pending, turn)
            reply = replies.answered(reply_to, packed)
            if pending.is_serializable:
                lag_ms = None if self.heard_us is None else (turn.now.us - self.heard_us) // MS
                reply = replies.with_lag(reply, lag_ms)
        turn.replies[reply_to.client].append(reply)

    def _with_errors(self, pending: PendingRequest, packed: bytes) -> bytes:
        errors, revision, results = unpack_response(packed)
        first = errors[0]
        if first.index is None:
            code = Code(first.code)
            self.stats.answered(pending, self._turn, code)
            applied = self._applied(pending, code)
            if code is Code.COMPACTED and first.key_revision:
                first = first._replace(
                    message=f"a watch can begin at revision {first.key_revision}"
                )
            if code is Code.DENIED and not first.message:  # revoked, or another name's session
                why = self._admission.revocation_of(pending.principal) or _FOREIGN_SESSION
                first = first._replace(message=why)
            self._note(pending, pending.op, 0, code, first.message)
            reply_to = pending.reply_to
            count = len(pending.names)
            more = _details(first)
            return self._refusal(reply_to, count, code, first.message, applied, revision, **more)
        codes = {error.op_index: Code(error.code) for error in errors}
        self.stats.answered(pending, self._turn, Code.OK, codes)
        ops = pending.writes()  # the errors of gets have their sentences
        found = [self._error_at(pending, error, ops) for error in errors[:MAX_DETAILED_ERRORS]]
        found += [self._error_at(pending, error, ()) for error in errors[MAX_DETAILED_ERRORS:]]
        return replies.refused(pending.reply_to, found, revision, results)

    def _error_at(
        self, pending: PendingRequest, refused: OperationFailure, ops: tuple[RawOp, ...]
    ) -> dict[str, Any]:
        """The error of one operation among others, explained if these are given in `ops`."""
        assert refused.index is not None
        code = Code(refused.code)
        more = {"place": pending.reply_to.place + refused.index, **_details(refused)}
        message = refused.message
        if ops:
            message = self._explain(pending.principal.caller, ops[refused.index], code)
        self._note(pending, ops[refused.index] if ops else (), refused.index, code, message)
        return self._error(code, message, "no", **more)

    def _note(self, pending: PendingRequest, op: Any, place: int, code: Code, message: str) -> None:
        """Log an error if it is a denial. `op` is empty if only the operation's name is at hand."""
        op = op or (pending.names[place],)
        self.audit.refused(pending.principal.name, pending.reply_to, op, code, message)

    def _explain(self, caller: Caller, op: RawOp, code: Code) -> str:
        """What was wrong with an operation of `caller`. The state machines say only a code."""
        name = caller.name
        if code is Code.SESSIONS_FULL:
            return f"{name}, or the cluster, has as many sessions as it may, and all are in use"
        try:
            if self._admission.checker.check(op).name == "txn":
                op = "txn", read_txn(op[1], self._admission.checker)
        except InvalidRequestError as error:
            return error.message
        if code is Code.DENIED:
            if op[0] == "access_token_key":
                return "only a node's own etcd port stores token keys"
            if op[0] == "access_unrevoke":
                return "only a certificate that was issued after a revocation can delete it"
            foreign = "a session" if op[0] in ("keep_alive", "close_session") else "a lease"
            otherwise = f"{op[0]} of {name} would use {foreign} that belongs to another name"
            return (
                self._admission.access.denial_reason(
                    caller, op[1] if op[0] == "txn" else from_wire(op)
                )
                or otherwise
            )
        if (code, op[0]) == (Code.CONDITION_FAILED, "put") and any(op[5:7]):
            return "the key is absent, so it has no lease or value to keep, or is not at `expected`"
        return _REASONS.get((code, op[0])) or _REASONS.get((code, ""), "")

    @staticmethod
    def _applied(pending: PendingRequest, code: Code) -> Known:
        """Whether refused writes were applied. The errors `session_lost`, `stale` and `denied` mean
        "not applied" only on a first attempt: an earlier attempt may have been executed, and its
        session forgotten or its certificate revoked since."""
        if code is Code.ANSWER_DROPPED:
            return "yes"
        again = (
            pending.posted > 1
            and pending.operation.is_mutation
            and code in (Code.SESSION_LOST, Code.STALE, Code.DENIED)
        )
        return "unknown" if again else "no"

    # -- refusals of the gateway -----------------------------------------------------------------
    def fail(
        self, pending: PendingRequest, code: Code, message: str, applied: Known = "no"
    ) -> None:
        """Close an open request, and refuse all its operations."""
        self._pending_requests.close(pending)
        self.refuse(pending, code, message, applied)

    def refuse(
        self, pending: PendingRequest, code: Code, message: str, applied: Known = "no"
    ) -> None:
        """Refuse all operations of a request that is not open."""
        self.stats.answered(pending, self._turn, code)
        self._note(pending, pending.op, 0, code, message)
        reply = self._refusal(pending.reply_to, len(pending.names), code, message, applied)
        self._turn.replies[pending.reply_to.client].append(reply)

    def refuse_unread(self, refusal: Refusal) -> None:
        """Tell a client what admission has refused."""
        reply_to, code, message, name, op = refusal
        self.audit.refused(name, reply_to, op, code, message)
        self._turn.replies[reply_to.client].append(self._refusal(reply_to, 1, code, message, "no"))

    def _refusal(
        self,
        reply_to: ReplyAddress,
        count: int,
        code: Code,
        message: str,
        applied: Known,
        revision: int = 0,
        **more: int,
    ) -> bytes:
        """One error if the request is a whole message, else one for each of `count` operations."""
        if reply_to.is_whole:
            return replies.refused(
                reply_to, [self._error(code, message, applied, **more)], revision
            )
        places = range(reply_to.place, reply_to.place + count)
        errors = [self._error(code, message, applied, place=place, **more) for place in places]
        return replies.refused(reply_to, errors, revision, (None,) * len(errors))

    def give_up(self, pending: PendingRequest) -> None:
        """Answer a request whose deadline has passed, or that must not be tried again."""
        if pending.operation.route == "write" and not pending.posted and self._turn.led.leader:
            self.fail(pending, Code.BUSY, "")  # it has waited for other writes
        elif not pending.operation.is_mutation or pending.surely_not_applied:
            self.fail(pending, pending.refused_code, pending.refused_words)
        else:
            self.fail(pending, Code.TIMEOUT, "no answer within the deadline", "unknown")

    def drop_late(self, pendings: list[PendingRequest]) -> list[PendingRequest]:
        """Those that still need an answer. Requests whose deadline has passed are answered here;
        others may have got theirs from a retry of the same writes."""
        now_us = self._turn.now.us
        waiting = []
        for pending in pendings:
            if pending.done:
                continue
            if pending.deadline_us > now_us:
                waiting.append(pending)
            else:
                self.give_up(pending)
        return waiting

    # --------------------------------------------------------------------------------------------
    def _error(self, code: Code, message: str, applied: Known, **more: int) -> dict[str, Any]:
        return replies.error(code, message, applied, self._turn.led.leader, **more)


def _details(refused: OperationFailure) -> dict[str, int]:
    """The fields that only some errors have."""
    details = {} if refused.txn_index is None else {"at": refused.txn_index}
    if refused.code == Code.CONDITION_FAILED:
        details["key_revision"] = refused.key_revision
    elif refused.code == Code.COMPACTED and refused.key_revision:
        details["first"] = refused.key_revision
    return details
