"""Limits how much of a scarce resource each client may use, so that none can starve the others.

A client is identified by the routing id of its connection, and by its principal.
"""

# A "light user" is a principal that uses less than 1/16 of the limit per principal.
_LIGHT_USER_DIVISOR = 16


class ClientLimiter:
    """Tracks the use of one resource per connection, per principal, and for the whole node.

    The limits are soft: a client below its limits may make one more request, whatever it costs.

    Args:
        resource: The resource's name in error messages, such as "watches".
        connection: The limit per connection.
        principal: The limit per principal. It does not apply to the principal "", which all
            clients have in insecure mode.
        node: The limit for all clients together.
        admits_light_users: Whether principals that use very little are admitted up to twice the
            node's limit. Otherwise a few principals at their own limits can lock everyone out.

    Attributes:
        total: The usage of all clients together. Any thread may read it.
    """

    def __init__(
        self,
        resource: str,
        *,
        connection: int,
        principal: int,
        node: int,
        admits_light_users: bool = False,
    ) -> None:
        self.total = 0
        self._resource = resource
        self._connection_limit = connection
        self._principal_limit = principal
        self._node_limit = node
        self._light_user_limit = principal // _LIGHT_USER_DIVISOR if admits_light_users else 0
        self._by_connection: dict[bytes, int] = {}
        self._by_principal: dict[str, int] = {}

    def rejection_reason(self, client: bytes, principal: str) -> str:
        """Return an error message if the client has reached a limit, and "" otherwise."""
        if self._by_connection.get(client, 0) >= self._connection_limit:
            return f"too many {self._resource} on this connection"
        if principal and self._by_principal.get(principal, 0) >= self._principal_limit:
            return f"client {principal} has too many {self._resource} on this node"
        if self.total < self._node_limit:
            return ""
        is_light_user = principal and self.principal_usage(principal) < self._light_user_limit
        if is_light_user and not self.is_exhausted:
            return ""
        return f"this node has too many {self._resource}"

    @property
    def is_exhausted(self) -> bool:
        """Whether even light users are rejected."""
        return self.total >= 2 * self._node_limit

    def fits_reserve(self, client: bytes, principal: str, cost: int) -> bool:
        """Return whether a priority request may proceed although the client has reached a limit.

        Priority requests, such as lease renewals, may exceed the principal's limit and the node's
        limit by 50%. This extra room is the reserve. A single connection may use all of its
        principal's reserve.

        One request may take at most half of the remaining room, so that a large request always
        leaves room for smaller ones.
        """
        principal_reserve = self._principal_limit // 2
        node_reserve = self._node_limit // 2
        available = min(
            self._connection_limit + principal_reserve - self.connection_usage(client),
            self._node_limit + node_reserve - self.total,
        )
        if principal:
            usage = self.principal_usage(principal)
            available = min(available, self._principal_limit + principal_reserve - usage)
        return 2 * cost <= available

    def add(self, client: bytes, principal: str, cost: int) -> None:
        """Charge `cost` to a connection and its principal. A negative cost releases usage."""
        self.total += cost
        if usage := self._by_connection.pop(client, 0) + cost:
            self._by_connection[client] = usage
        if usage := self._by_principal.pop(principal, 0) + cost:
            self._by_principal[principal] = usage

    def rejected_connections(self) -> frozenset[bytes]:
        """Return the connections that have reached their own limit."""
        limit = self._connection_limit
        return frozenset(client for client, usage in self._by_connection.items() if usage >= limit)

    def rejected_principals(self) -> frozenset[str]:
        """Return the principals that would be rejected even on a new connection.

        Only principals with some usage are considered, plus the insecure mode's principal "".
        """
        principals = ("", *self._by_principal)
        return frozenset(name for name in principals if self.rejection_reason(b"", name))

    def principal_usage(self, principal: str) -> int:
        """Return the usage of all of a principal's connections."""
        return self._by_principal.get(principal, 0)

    def connection_usage(self, client: bytes) -> int:
        """Return the usage of one connection."""
        return self._by_connection.get(client, 0)
