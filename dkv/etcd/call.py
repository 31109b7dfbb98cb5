"""One call of an etcd client, as the translation sees it: who asks, and how to ask the node."""

from typing import Any

from dkv.client import AsyncClient, Response
from dkv.etcd.budgets import Account, Budgets, Window, Work, size_in_memory
from dkv.etcd.errors import no_leader
from dkv.etcd.node_view import Message, NodeView
from dkv.etcd.transport.connection import Connection
from dkv.protocol.ops import OPERATIONS
from dkv.protocol.txn import classify_txn

__all__ = ["Call", "Message"]

_WITHOUT_LEADER = ("members", "status")
# Handlers keep these results while they wait for more. Pages and events are charged by their
# readers, which know what they keep of them.
_KEPT_RESULTS = ("txn", "read", "leases")


class Call:
    """`kv` acts for `user`, or is the port's own client if that is empty. `authority` is the
    address by which the client came. `timeout` is in seconds. A handler charges
    `account` with what it keeps in memory."""

    __slots__ = (
        "_has_asked",
        "account",
        "authority",
        "connection",
        "is_tls",
        "kv",
        "node",
        "timeout",
        "user",
    )

    def __init__(
        self,
        node: NodeView,
        kv: AsyncClient,
        user: str = "",
        authority: str = "",
        is_tls: bool = False,
        timeout: float = 5.0,
        account: Account | None = None,
    ) -> None:
        self.node = node
        self.kv = kv
        self.user = user
        self.authority = authority
        self.is_tls = is_tls
        self.timeout = timeout
        self.account = account or Account(node.part(Budgets).of(user))
        self.connection: Connection | None = None
        self._has_asked = False

    async def ask(self, op: str, **arguments: Any) -> Response:
        """Send an operation of docs/protocol.md as the user. Raises `EtcdError` at once if it needs
        a leader and there is none, and `RequestError`."""
        node = self.node
        if not (node.has_leader or arguments.get("serializable") or op in _WITHOUT_LEADER):
            raise no_leader()
        if not node.has_begun and node.has_leader:
            await node.begin()
        window = self.window(_work_of(op, arguments))
        await window.acquire(self.timeout, self._has_asked)
        try:
            answer = await self.kv.request(op, self.timeout, **arguments)
        finally:
            window.release()
        self._has_asked = op != "watch"  # a stream of watches would go first for ever
        if op in _KEPT_RESULTS:
            self.collect(size_in_memory(answer.result))
        return answer

    def window(self, work: Work) -> Window:
        """Return the user's window. Enter it for a request that does not go through `ask`."""
        return self.account.budget.windows[work]

    def collect(self, size: int) -> None:
        """Charge `size` bytes until the next response is sent, or release them if negative."""
        self.account.resize_response(self.account.response_bytes + size)

    def header(self, revision: int) -> Message:
        return self.node.header(revision)


def _work_of(op: str, arguments: dict[str, Any]) -> Work:
    if op == "renew":
        return Work.RENEWAL
    if op == "txn" and classify_txn(arguments["body"]).reads:
        return Work.READING_WRITE
    return Work.WRITE if OPERATIONS[op].is_mutation else Work.READ
