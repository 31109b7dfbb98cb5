"""One call of an etcd client, as the translation sees it: who asks, and how to ask the node."""

from typing import Any

from dkv.cli.etcd.errors import no_leader
from dkv.cli.etcd.node_view import Message, NodeView
from dkv.client import Answer, AsyncClient

__all__ = ["Call", "Message"]

_WITHOUT_LEADER = ("members", "status")


class Call:
    """`kv` acts for `user`, or is the port's own client if that is empty. `authority` is the
    address by which the client came. `timeout` is in seconds. `host` is the client's."""

    __slots__ = ("authority", "host", "is_tls", "kv", "node", "timeout", "user")

    def __init__(
        self,
        node: NodeView,
        kv: AsyncClient,
        user: str = "",
        authority: str = "",
        is_tls: bool = False,
        timeout: float = 5.0,
    ) -> None:
        self.node, self.kv, self.user = node, kv, user
        self.authority, self.is_tls, self.timeout = authority, is_tls, timeout
        self.host = ""

    async def ask(self, op: str, **arguments: Any) -> Answer:
        """Send an operation of docs/protocol.md as the user. Raises `EtcdError` at once if it needs
        a leader and there is none, and `RequestError`."""
        node = self.node
        if not (node.has_leader or arguments.get("serializable") or op in _WITHOUT_LEADER):
            raise no_leader()
        if not node.has_begun and node.has_leader:
            await node.begin()
        return await self.kv.request(op, self.timeout, **arguments)

    def header(self, revision: int) -> Message:
        return self.node.header(revision)
