"""Convert state machine responses and rejections into replies, and send them to clients.

Sending a frame costs about 4 µs, as much as building several replies. Replies are therefore
buffered, and `flush` combines them into as few frames as possible.
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from dkv._errors import Applied, Code
from dkv._limits import KIB, MS, take_within_size
from dkv._packing import new_packer
from dkv._protocol import ops
from dkv._protocol.frames import (
    ErrorMap,
    append_lag,
    build_error,
    mark_confirmed,
    pack_reply,
    pack_reply_frame,
)
from dkv_actors.core.kv.response import OperationFailure, has_errors, unpack_response
from dkv_actors.core.limits import MAX_DETAILED_ERRORS
from dkv_actors.core.messages.address import ClientConnection
from dkv_actors.gateway.admission import STALE_LEVEL_MESSAGE, Admission, RejectedRequest
from dkv_actors.gateway.audit import AuditLog
from dkv_actors.gateway.context import GatewayContext
from dkv_actors.gateway.error_messages import explain_write_error
from dkv_actors.gateway.pending import RequestTracker
from dkv_actors.gateway.request_stats import RequestStats
from dkv_actors.gateway.requests import (
    PendingOperation,
    PendingRequest,
    PendingWrite,
    ReplyAddress,
    SerializableRead,
    WitnessedRead,
)

MAX_REPLY_FRAME_BYTES = 256 * KIB  # A larger reply is sent in a frame of its own.
_MAX_REPLIES_PER_FRAME = 1_000
SLOW_CLIENT_MESSAGE = "client has too many unread responses on this connection"
_FOREIGN_SESSION_MESSAGE = (
    "permission denied: this session belongs to another user; open a new session"
)
_pack = new_packer()


class ReplySender:
    """Replies to requests, and records their outcomes in the statistics and the audit log.

    `complete` and `fail` also close the request in the tracker. `reply` and `reject` are for
    requests that are not open there.
    """

    def __init__(
        self,
        context: GatewayContext,
        tracker: RequestTracker,
        admission: Admission,
        stats: RequestStats,
        audit: AuditLog,
    ) -> None:
        self._context = context
        self._tracker = tracker
        self._admission = admission
        self._access = admission.access
        self._stats = stats
        self._audit = audit
        self._replies_by_client: defaultdict[bytes, list[bytes]] = defaultdict(list)
        self._leader_contact_us: int | None = None

    def record_leader_contact(self) -> None:
        """Reset the staleness that replies to serializable reads report."""
        self._leader_contact_us = self._context.now.us

    def flush(self) -> None:
        """Move the buffered replies to the outbox, keeping their order per connection."""
        if not self._replies_by_client:
            return
        for client, replies in self._replies_by_client.items():
            connection = ClientConnection(client)
            while replies:
                chunk = replies[:_MAX_REPLIES_PER_FRAME]
                if sum(map(len, chunk)) > MAX_REPLY_FRAME_BYTES:
                    chunk = list(take_within_size(MAX_REPLY_FRAME_BYTES, chunk, len))
                self._context.outbox.append((connection, pack_reply_frame(chunk)))
                del replies[: len(chunk)]
        self._replies_by_client.clear()

    # -- Responses ---------------------------------------------------------------------------------
    def complete(self, request: PendingRequest, response: bytes) -> None:
        """Close an open request, and reply with the state machine's packed response."""
        self._tracker.close(request)
        self.reply(request, response)

    def reply_partially(self, request: PendingRequest, response: bytes, remaining: int) -> None:
        """Reply to a request of several `get` operations, of which only some have been executed.

        The request stays open for its last `remaining` operations.
        """
        op_names = request.op_names
        request.op_names = op_names[:-remaining]
        self.reply(request, response)
        request.op_names = op_names[-remaining:]
        op_index = request.reply_to.op_index + len(op_names) - remaining
        request.reply_to = replace(request.reply_to, op_index=op_index, is_whole_message=False)

    def reply(self, request: PendingRequest, response: bytes) -> None:
        """Reply with a packed response."""
        if has_errors(response):
            self._reply_with_errors(request, response)
            return
        self._stats.record(request, self._context)
        if len(response) > MAX_REPLY_FRAME_BYTES:
            # The client sees nothing of a frame until all of it has arrived.
            self.notify_of_progress(request, reply_bytes=len(response))
        reply = pack_reply(request.reply_to.message_id, request.reply_to.op_index, response)
        if type(request) is SerializableRead:
            lag_ms = None
            if self._leader_contact_us is not None:
                lag_ms = (self._context.now.us - self._leader_contact_us) // MS
            reply = append_lag(reply, lag_ms)
        elif type(request) is WitnessedRead and request.is_confirmed:
            reply = mark_confirmed(reply)
        self._replies_by_client[request.client].append(reply)

    def push(self, request: PendingRequest, response: bytes) -> None:
        """Send a successful response to a request that stays pending."""
        reply = pack_reply(request.reply_to.message_id, request.reply_to.op_index, response)
        self._replies_by_client[request.client].append(reply)

    def notify_of_progress(self, request: PendingRequest, reply_bytes: int = 0) -> None:
        """Tell the client to keep waiting, and the size of the reply if that follows now."""
        self.push(request, _pack((None, reply_bytes, ())))

    def _reply_with_errors(self, request: PendingRequest, packed_response: bytes) -> None:
        response = unpack_response(packed_response)
        if response.errors[0].op_index is None:
            self._reply_with_request_error(request, response.errors[0], response.revision)
            return
        codes = {failure.op_index: Code(failure.code) for failure in response.errors}
        self._stats.record(request, self._context, Code.OK, codes)
        validator = self._admission.validator
        writes = request.unpack_ops() if isinstance(request, PendingWrite) else ()
        errors: list[ErrorMap] = []
        for failure in response.errors:
            assert failure.op_index is not None
            code = codes[failure.op_index]
            # The state machine supplies a message for a failed read, but only a code for a failed
            # write. Building that message here is expensive, so only the first few errors get one.
            if writes and len(errors) < MAX_DETAILED_ERRORS:
                raw_op = writes[failure.op_index]
                message = explain_write_error(
                    raw_op, failure, request.principal.caller, validator, self._access.rules
                )
            else:
                raw_op = (request.op_names[failure.op_index],)
                message = failure.message
            if code is Code.DENIED:
                self._audit.record_denial(request.principal.name, request.reply_to, raw_op, message)
            details = {
                "op_index": request.reply_to.op_index + failure.op_index,
                **_error_details(failure),
            }
            errors.append(build_error(code, message, "no", self._context.cluster.leader, **details))
        self._buffer_errors(request.reply_to, errors, response.revision, response.results)

    def _reply_with_request_error(
        self, request: PendingRequest, failure: OperationFailure, revision: int
    ) -> None:
        """Reply to a request that the state machine has rejected as a whole."""
        code = Code(failure.code)
        message = failure.message
        # For COMPACTED, `mod_revision` holds the oldest revision that is still available.
        if code is Code.COMPACTED and failure.mod_revision:
            message = (
                "requested revision has been compacted; restart the watch from revision "
                f"{failure.mod_revision} or later"
            )
        elif code is Code.DENIED and not message:
            message = self._access.revocation_reason(request.principal) or _FOREIGN_SESSION_MESSAGE
        elif (
            code is Code.UNSUPPORTED
            and isinstance(request, PendingOperation)
            and isinstance(request.op, ops.ReadTxn)
            and self._admission.may_be_supported(request.op)
        ):
            code = Code.NOT_READY
            message = STALE_LEVEL_MESSAGE
        applied = _was_applied(request, code)
        self.reject(request, code, message, applied, revision, **_error_details(failure))

    # -- Rejections --------------------------------------------------------------------------------
    def fail(
        self, request: PendingRequest, code: Code, message: str, applied: Applied = "no"
    ) -> None:
        """Close an open request, and reject all of its operations."""
        self._tracker.close(request)
        self.reject(request, code, message, applied)

    def reject(
        self,
        request: PendingRequest,
        code: Code,
        message: str,
        applied: Applied = "no",
        revision: int = 0,
        **details: int,
    ) -> None:
        """Reject all operations of a request. See `build_error` for the arguments."""
        self._stats.record(request, self._context, code)
        if code is Code.DENIED:
            raw_op = request.unpack_ops()[0]
            self._audit.record_denial(request.principal.name, request.reply_to, raw_op, message)
        error = build_error(code, message, applied, self._context.cluster.leader)
        self._buffer_rejection(request.reply_to, len(request.op_names), error, revision, **details)

    def reject_unadmitted(self, request: RejectedRequest) -> None:
        """Reply to a request that `Admission` has rejected."""
        if request.code is Code.DENIED:
            self._audit.record_denial(
                request.sender, request.reply_to, request.raw_op, request.message
            )
        error = build_error(request.code, request.message, "no", self._context.cluster.leader)
        self._buffer_rejection(request.reply_to, op_count=1, error=error, revision=0)

    def give_up(self, request: PendingRequest) -> None:
        """Fail an open request whose deadline has passed, or that must not be retried."""
        if (
            isinstance(request, PendingWrite)
            and not request.attempts
            and self._context.cluster.leader
        ):
            # The request spent all of its time queued behind other writes.
            self.fail(request, Code.BUSY, "")
        elif request.is_definitely_unapplied:
            code = request.rejection.code
            message = request.rejection.message
            missing_members = self._context.cluster.waiting_for
            if code is Code.NO_LEADER and missing_members:
                message = f"no leader is available (no contact with {', '.join(missing_members)})"
            self.fail(request, code, message)
        else:
            self.fail(
                request,
                Code.TIMEOUT,
                "request timed out before a quorum of members confirmed it",
                "unknown",
            )

    def fail_expired[RequestT: PendingRequest](self, requests: list[RequestT]) -> list[RequestT]:
        """Fail the requests whose deadline has passed, and return those that are still open."""
        now_us = self._context.now.us
        open_requests = []
        for request in requests:
            if request.done:
                continue
            if request.deadline_us > now_us:
                open_requests.append(request)
            else:
                self.give_up(request)
        return open_requests

    def _buffer_rejection(
        self, reply_to: ReplyAddress, op_count: int, error: ErrorMap, revision: int, **details: int
    ) -> None:
        """Report an error once for a whole message, or else once for each operation."""
        if reply_to.is_whole_message:
            self._buffer_errors(reply_to, [error | details], revision, results=())
            return
        indexes = range(reply_to.op_index, reply_to.op_index + op_count)
        errors = [{**error, "op_index": index, **details} for index in indexes]
        self._buffer_errors(reply_to, errors, revision, results=(None,) * op_count)

    def _buffer_errors(
        self, reply_to: ReplyAddress, errors: list[ErrorMap], revision: int, results: Sequence[Any]
    ) -> None:
        response = _pack((errors, revision, results))
        reply = pack_reply(reply_to.message_id, reply_to.op_index, response)
        self._replies_by_client[reply_to.client].append(reply)


def _was_applied(request: PendingRequest, code: Code) -> Applied:
    """Return whether a request took effect although the state machine reports an error."""
    if code is Code.RESULT_UNAVAILABLE:
        # The transaction was applied, but its results are no longer available.
        return "yes"
    # An earlier attempt may have been applied without this node seeing the response. The retry then
    # normally gets the cached response. It fails instead if the session has ended (SESSION_LOST),
    # the response was deleted (STALE_SEQUENCE), or the certificate was revoked (DENIED). After a
    # retry, these errors therefore do not prove that the request had no effect.
    is_retry = request.attempts > 1 and request.kind.is_mutation
    if is_retry and code in (Code.SESSION_LOST, Code.STALE_SEQUENCE, Code.DENIED):
        return "unknown"
    return "no"


def _error_details(failure: OperationFailure) -> dict[str, int]:
    """Return the optional keys of an error map, as specified in docs/protocol.md."""
    details = {} if failure.txn_index is None else {"txn_index": failure.txn_index}
    if failure.code == Code.CONDITION_FAILED:
        details["mod_revision"] = failure.mod_revision
    elif failure.code == Code.COMPACTED and failure.mod_revision:
        details["oldest_revision"] = failure.mod_revision
    return details
