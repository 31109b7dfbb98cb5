"""ClientLimiter something that a node has little of between its clients.

One connection, and all connections of one certificate name, may hold only a part of what the node
has, so that others always find some.
"""

_LIGHT_USER_DIVISOR = 16  # a light user holds less than this fraction of a name's limit


class ClientLimiter:
    """Counts what each connection, each name and all clients together hold.

    `what` names the thing in refusals, such as "watches". `connection`, `name` and `node` are the
    limits, in the unit of the costs. A holder below its limit may take once more, whatever that
    costs. The name "" has no limit: without security, all clients have it. `total` is what all
    hold; any thread may read it.

    A few names at their limits fill the node. With `admits_light_users`, a name that holds little
    is then still admitted, up to twice the node's limit.
    """

    def __init__(
        self, what: str, *, connection: int, principal: int, node: int, admits_light_users: bool = False
    ) -> None:
        self._light_max = principal // _LIGHT_USER_DIVISOR if admits_light_users else 0
        self.total = 0
        self._what = what
        self._connection_max = connection
        self._name_max = principal
        self._node_max = node
        self._by_connection: dict[bytes, int] = {}
        self._by_name: dict[str, int] = {}

    def rejection_reason(self, client: bytes, name: str) -> str:
        """Why this connection may take no more, as a sentence for it; empty if it may."""
        if self._by_connection.get(client, 0) >= self._connection_max:
            return f"this connection has too many {self._what}"
        if name and self._by_name.get(name, 0) >= self._name_max:
            return f"{name} has too many {self._what} at this node"
        if self.total < self._node_max:
            return ""
        if name and self.principal_usage(name) < self._light_max and self.total < 2 * self._node_max:
            return ""
        return f"this node has too many {self._what}"

    def fits_reserve(self, client: bytes, name: str, cost: int) -> bool:
        """Whether something with priority may be taken in spite of an `obstacle`.

        A name and the node each have a reserve of half their limit, and a connection may use all of
        its name's. A request gets at most half of what is left, so large ones never keep a small
        one out.
        """
        of_name = self._name_max // 2
        left = min(
            self._connection_max + of_name - self.connection_usage(client),
            self._node_max + self._node_max // 2 - self.total,
        )
        if name:
            left = min(left, self._name_max + of_name - self.principal_usage(name))
        return 2 * cost <= left

    def add(self, client: bytes, name: str, cost: int) -> None:
        """Count `cost` more for a connection and its name. A negative cost gives some back."""
        self.total += cost
        if held := self._by_connection.pop(client, 0) + cost:
            self._by_connection[client] = held
        if held := self._by_name.pop(name, 0) + cost:
            self._by_name[name] = held

    def principal_usage(self, name: str) -> int:
        """What all connections of a name hold."""
        return self._by_name.get(name, 0)

    def connection_usage(self, client: bytes) -> int:
        """What a connection holds."""
        return self._by_connection.get(client, 0)
