"""The gateway's copy of the access rules, which lags behind those of the state machine."""

from dkv._protocol.ops import OPERATIONS
from dkv_actors.core.kv.access import NO_RULES, Denial
from dkv_actors.core.principal import Principal
from dkv_actors.gateway.requests import PendingRequest


class AccessView:
    """Judges principals by the access rules that this node has last reported.

    Args:
        is_secured: False with --insecure, where every client is an admin.

    Attributes:
        rules: The users, roles and revocations.
        is_current: False while the node is catching up, so that `rules` may be outdated.
        awaited_members: The members to which this node offers a restored state.
    """

    def __init__(self, *, is_secured: bool) -> None:
        self.rules = NO_RULES
        self.is_current = not is_secured
        self.awaited_members: tuple[str, ...] = ()
        self._is_secured = is_secured

    def set_current(self, is_current: bool) -> None:
        """Record whether `rules` are up to date. Without security, they always count as such."""
        self.is_current = is_current or not self._is_secured

    def revocation_reason(self, principal: Principal) -> str:
        """Return the error message if the principal's credentials are revoked, otherwise ""."""
        reason = self.rules.revocation_reason(principal.caller)
        return "" if reason and self.is_exempt(principal) else reason

    def check_roles(self, request: PendingRequest) -> Denial | None:
        """Return why this node's rules deny a request whatever its arguments, or None.

        Invalid operations count too: the feature level may rise and make them valid in the log.
        """
        principal = request.principal
        if principal.is_node:  # It has no roles, and was admitted only for joining.
            return None
        denied = self.rules.permissions_for(principal.caller).denied_operations
        if not denied or denied.isdisjoint(request.op_names):
            return None
        name = next(name for name in request.op_names if name in denied)
        return self.rules.check_kind(principal.caller, OPERATIONS[name])

    def denial_reason(self, request: PendingRequest) -> str:
        """Return the error message if a request's sender is revoked or lacks a role, else ""."""
        denial = self.check_roles(request)
        return self.revocation_reason(request.principal) or (denial.message() if denial else "")

    def is_admin(self, principal: Principal) -> bool:
        """Return whether a principal's certificate or user has the admin role. Thread-safe."""
        return not principal.is_node and self.rules.permissions_for(principal.caller).is_admin

    def is_exempt(self, principal: Principal) -> bool:
        """Return whether a principal is accepted even if it is revoked. Thread-safe."""
        # A backup may revoke a member's certificate, which only a running cluster can undo.
        return principal.is_node and principal.name in self.awaited_members
