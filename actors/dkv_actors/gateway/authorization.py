"""Decide whether a request's sender may use its operations.

The state machine checks permissions for reads and writes. All other requests are authorized here,
against this node's possibly stale copy of the access rules. Membership changes and `tail`, which
lists recent log entries, therefore first wait for a read barrier that brings the copy up to date.

A request whose sender lacks the role for it is never executed, so readers cannot fill the log. But
the role may just have been assigned, so the denial also waits for a barrier.

Authorizing on the leader would not replace the barrier, because its state machine can lag too. A
watch waits for one only if it is denied, or each event would cost a round of heartbeats.
"""

from dkv._errors import Code
from dkv_actors.core.principal import ANONYMOUS_ADMIN
from dkv_actors.gateway.access_view import AccessView
from dkv_actors.gateway.audit import AUDITED_OPERATIONS, AuditLog
from dkv_actors.gateway.context import GatewayContext
from dkv_actors.gateway.reads import ClientReads
from dkv_actors.gateway.replies import ReplySender
from dkv_actors.gateway.requests import (
    ClientRequest,
    LinearizableRead,
    PendingWatch,
    PendingWrite,
    Rejection,
    SerializableRead,
)

_ROLES_CHANGED = Rejection(
    Code.NOT_READY, "this node has only just learned of your new permissions; retry"
)
_CHECKED_BY_STATE_MACHINE = (PendingWrite, LinearizableRead, SerializableRead)


class Authorization:
    """The third stage of the route.

    Both methods return whether to execute the request now. Otherwise they have rejected it, or have
    started a read barrier, after which the request is resumed.
    """

    def __init__(
        self,
        context: GatewayContext,
        access: AccessView,
        replies: ReplySender,
        audit: AuditLog,
        reads: ClientReads,
    ) -> None:
        self._context = context
        self._access = access
        self._replies = replies
        self._audit = audit
        self._reads = reads

    def authorize(self, request: ClientRequest) -> bool:
        """Check a request that has just been admitted, and audit it if it is an admin's."""
        if self._access.check_roles(request):
            request.was_denied = True
            return self.reauthorize(request)
        if not AUDITED_OPERATIONS.isdisjoint(request.op_names):
            self._audit.record_actions(request)
        return isinstance(request, _CHECKED_BY_STATE_MACHINE) or self.reauthorize(request)

    def reauthorize(self, request: ClientRequest) -> bool:
        """Make the checks that are repeated whenever a request is resumed."""
        # Rejecting is always safe, so a known revocation needs no barrier.
        if reason := self._access.revocation_reason(request.principal):
            self._replies.reject(request, Code.DENIED, reason)
        elif rejection := self._context.shutdown_rejection:
            self._replies.reject(request, *rejection)
        elif _needs_barrier(request, has_leader=bool(self._context.cluster.leader)):
            self._reads.add_barrier(request)
        elif denial := self._access.check_roles(request):
            self._replies.reject(request, Code.DENIED, denial.message())
        elif request.was_denied and not isinstance(request, PendingWatch):
            # Later writes may have overtaken this request, so the client decides how to go on.
            self._replies.reject(request, *_ROLES_CHANGED)
        else:
            return True
        return False


def _needs_barrier(request: ClientRequest, has_leader: bool) -> bool:
    """Return whether this node must catch up with the leader before it judges a request."""
    if request.has_passed_barrier:
        return False
    # A barrier needs a leader. Without one, `tail` is judged like a serializable read, because
    # operators then need to see what this node has applied.
    if not has_leader and (request.kind.route == "local" or isinstance(request, SerializableRead)):
        return False
    # The request may have been denied only because this node had not yet applied a new permission.
    # Likewise, a watch's cursor may be ahead only because this node lags.
    if request.was_denied or (isinstance(request, PendingWatch) and request.was_ahead):
        return True
    # Without security, every client is ANONYMOUS_ADMIN, whose access cannot be taken away.
    is_sensitive = request.kind.is_mutation or request.kind.reads_log
    return is_sensitive and request.principal is not ANONYMOUS_ADMIN
