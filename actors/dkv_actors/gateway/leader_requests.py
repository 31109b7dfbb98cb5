"""Forward administrative requests, such as membership changes, to the leader.

A change is resent only after the leader has definitely rejected it for a transient reason. If the
response is merely missing, the change may have taken effect.
"""

from collections.abc import Callable

from msgspec.structs import asdict, replace

from dkv._errors import Code, Misconfigured
from dkv._ids import parse_address
from dkv._limits import MS, NEVER_US
from dkv._packing import unpack
from dkv._protocol import ops
from dkv._protocol.errors import InvalidRequestError
from dkv_actors.core.cluster.admin_requests import (
    AdminRequest,
    OperationWithAddresses,
    pack_request,
)
from dkv_actors.core.kv.response import pack_response
from dkv_actors.core.messages.address import Local
from dkv_actors.core.messages.messages import AdminCall, AdminResponse
from dkv_actors.gateway.context import GatewayContext
from dkv_actors.gateway.pending import (
    RECHECK_INTERVAL_US,
    TRANSIENT_CODES,
    PendingBatch,
    RequestTracker,
    parse_leader_code,
)
from dkv_actors.gateway.replies import ReplySender
from dkv_actors.gateway.requests import PendingOperation

# Verifies a member's certificate and returns its public key. The arguments are the certificate,
# the member's name, and the Unix time in seconds.
MemberVerifier = Callable[[bytes, str, int], bytes]

_RETRYABLE_CODES = TRANSIENT_CODES | {Code.CHANGE_PENDING}


class LeaderRequests:
    """Handles the operations that the leader executes."""

    def __init__(
        self,
        context: GatewayContext,
        tracker: RequestTracker,
        replies: ReplySender,
        verify_member: MemberVerifier,
    ) -> None:
        self._context = context
        self._tracker = tracker
        self._replies = replies
        self._verify_member = verify_member

    def add(self, request: PendingOperation) -> None:
        """Send a request to the leader, through this node's consensus actor."""
        self._tracker.open(request)
        try:
            payload = self._pack_admin_request(request)
        except InvalidRequestError as error:
            self._replies.fail(request, error.code, error.message)
            return
        # The tracker matches responses to numbered batches, here of one request each.
        if request.kind.is_mutation:
            now_us = self._context.now.us
            number = self._tracker.add_sent_batch(self, [request], now_us)
            # A change that takes longer may be lost. `retry` then ends its progress notices.
            lost_us = now_us + self._context.timing.election_us_max
            self._tracker.schedule(self._tracker.batches[number], lost_us)
        else:
            # The client gets no progress notices, so it repeats the request if that is lost.
            number = self._tracker.add_batch(self, [request], request.deadline_us)
        ttl_ms = max((request.deadline_us - self._context.now.us) // MS, 1)
        # If a follower forwards the call, it sets `round` to the number of the last heartbeat that
        # it received. The leader uses that number to estimate whether the TTL has run out.
        msg = AdminCall(batch=number, ttl_ms=ttl_ms, round=0, request=payload)
        self._context.outbox.append((Local.CONSENSUS, msg))

    def retry(
        self, number: int, batch: PendingBatch[PendingOperation], requests: list[PendingOperation]
    ) -> None:
        """Start over with authorization, because the certificate may have been revoked by now."""
        (request,) = requests
        if not request.is_definitely_unapplied:
            # The leader may have applied the change, and may still respond.
            batch.is_in_flight = False
            self._tracker.schedule(batch, NEVER_US)
            return
        self._tracker.pop_batch(number)
        self._tracker.close(request)
        request.has_passed_barrier = False
        self._context.resumed.append(request)

    def handle_rejection(
        self, batch: PendingBatch[PendingOperation], code: Code, message: str = ""
    ) -> None:
        """Schedule a retry after a short delay."""
        (request,) = batch.requests
        request.record_rejected_attempt(code, message)
        self._tracker.add_batch(self, [request], self._context.now.us + RECHECK_INTERVAL_US)

    def handle_admin_response(self, msg: AdminResponse) -> None:
        """Relay the leader's response to the client, or retry after a transient error."""
        batch = self._tracker.pop_batch(msg.batch, self)
        if batch is None:
            return
        (request,) = batch.requests
        try:
            result = unpack(msg.result)
            response = pack_response(0, (result,))
        except ValueError, TypeError, RecursionError:
            # The result is not msgpack, contains an unsupported type, or is nested too deeply.
            result = None
            response = b""
        code = parse_leader_code(msg.code)
        message = result if isinstance(result, str) else ""
        if msg.code == Code.OK and isinstance(result, dict):
            self._replies.complete(request, response)
        elif msg.code == Code.OK:  # The leader may run a newer release with a different format.
            self._replies.fail(
                request,
                Code.TIMEOUT,
                "cannot decode the leader's response to this request (the leader may run a "
                "newer version of dkv)",
                "unknown",
            )
        elif msg.applied != "no":  # The change may have taken effect despite the error.
            self._replies.fail(request, code, message, "unknown")
        elif code in _RETRYABLE_CODES:
            self.handle_rejection(batch, code, message)
        else:
            self._replies.fail(request, code, message)

    def _pack_admin_request(self, request: PendingOperation) -> bytes:
        """Encode a request for the leader.

        Raises:
            InvalidRequestError: An address or a certificate is invalid. Such a value must never be
                committed, because every member has to be able to parse it.
        """
        op = request.op
        if isinstance(op, OperationWithAddresses):
            op = replace(
                op,
                peer_address=_normalize_address(op.peer_address, "peer_address"),
                client_address=_normalize_address(op.client_address, "client_address"),
            )
        principal = request.principal
        key = principal.key if principal.is_node else b""
        certificate = principal.certificate
        if isinstance(op, ops.MemberUpdate) and op.certificate:
            certificate = op.certificate
            key = self._verify_member(certificate, op.name, self._context.now.wall_ms // 1_000)
        return pack_request(
            AdminRequest(op.kind.name, asdict(op), principal.name, key, certificate)
        )


def _normalize_address(address: str, argument_name: str) -> str:
    if not address:
        return ""
    try:
        return str(parse_address(address, f"`{argument_name}`"))
    except Misconfigured as error:
        raise InvalidRequestError(Code.BAD_REQUEST, str(error)) from error
