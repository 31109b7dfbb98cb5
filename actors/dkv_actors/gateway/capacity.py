"""Decide whether this node can take on a request now.

It cannot while it is shutting down, before it is ready for that kind of request, or if too much is
in flight. Watch polls must pass this check, but then count against limits of their own.
"""

from dkv._errors import Code
from dkv_actors.core.client_limiter import ClientLimiter
from dkv_actors.core.limits import MAX_REQUESTS_PER_CONNECTION
from dkv_actors.gateway.access_view import AccessView
from dkv_actors.gateway.availability import Availability
from dkv_actors.gateway.context import GatewayContext
from dkv_actors.gateway.requests import ClientRequest, LinearizableRead, PendingWrite, Rejection

_CATCHING_UP = Rejection(
    Code.NOT_READY, "this node is still catching up and cannot check permissions yet"
)
_NEEDS_LEADER = (PendingWrite, LinearizableRead)


class Capacity:
    """The second stage of the route. `limiter` counts the requests in flight."""

    def __init__(
        self,
        context: GatewayContext,
        availability: Availability,
        access: AccessView,
        limiter: ClientLimiter,
    ) -> None:
        self._context = context
        self._availability = availability
        self._access = access
        self._limiter = limiter

    def find_rejection(self, request: ClientRequest) -> Rejection | None:
        """Return why the node cannot accept a request now, or None if it can."""
        if self._context.shutdown_rejection:
            return self._context.shutdown_rejection
        kind = request.kind
        if not self._context.cluster.is_bootstrapped and (kind.route != "local" or kind.reads_log):
            return self._availability.rejection
        # Requests normally wait for an election. But a node that has just started may simply not
        # have heard from the leader yet, and then the client is better off with another node.
        if self._availability.is_starting and isinstance(request, _NEEDS_LEADER):
            return self._availability.rejection
        if not self._access.is_current and _needs_local_permissions(request):
            return _CATCHING_UP
        reason = self._limiter.rejection_reason(request.client, request.charged_principal)
        if reason and not self._may_exceed_limits(request):
            return Rejection(Code.BUSY, reason)
        return None

    def _may_exceed_limits(self, request: ClientRequest) -> bool:
        kind = request.kind
        if kind.is_renewal:
            # A principal's own overload must not make its leases expire.
            return self._limiter.fits_reserve(
                request.client, request.charged_principal, request.cost
            )
        if kind.allows_overload:
            return self._limiter.connection_usage(request.client) < MAX_REQUESTS_PER_CONNECTION
        # A request that gets an immediate reply takes no capacity.
        return kind.route == "local" and not kind.is_long_poll and not kind.is_question


def _needs_local_permissions(request: ClientRequest) -> bool:
    """Return whether a request must not be served with access rules that are far out of date."""
    return not isinstance(request, _NEEDS_LEADER) and not request.kind.allows_stale_access
