"""The context that a handler receives with each etcd call.

Handlers run in the etcd port. All users share that process, so each has a memory limit (see
`dkv.etcd.budgets`). A handler charges the data that it keeps to the call's `ResourceAccount`, which
counts it against that limit.
"""

from dkv.client import AsyncClient, Response
from dkv.etcd.budgets import (
    Budgets,
    RequestKind,
    RequestLimiter,
    ResourceAccount,
    estimate_result_bytes,
)
from dkv.etcd.errors import no_leader
from dkv.etcd.node_view import NodeView
from dkv.etcd.proto import etcd_pb2 as pb
from dkv.etcd.transport.connection import Connection
from dkv.protocol import ops
from dkv.protocol.txn import TxnBody, classify_txn

_LEADERLESS_OPERATIONS = (ops.Members, ops.Status)
# `Call.execute` charges the results of these operations, because handlers keep them while they wait
# for further responses. A handler may keep only part of a `list` or `watch` result, so it charges
# those itself.
_CHARGED_OPERATIONS = (TxnBody, ops.ReadTxn, ops.Leases)


class Call:
    """One etcd call: who makes it, and how to reach the node on that user's behalf.

    Attributes:
        node: The port's view of its node.
        kv: A client with the caller's permissions; the port's admin client for a public method.
        user: The authenticated user, or "" for an anonymous call.
        authority: The HOST:PORT that the caller connected to, from the request headers.
        timeout: Timeout in seconds for each request to the node.
        account: Where the handler charges the memory that it keeps (see `budgets`).
        connection: The caller's connection.
    """

    __slots__ = (
        "_has_partial_result",
        "account",
        "authority",
        "connection",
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
        timeout: float = 5.0,
        account: ResourceAccount | None = None,
        connection: Connection | None = None,
    ) -> None:
        self.node = node
        self.kv = kv
        self.user = user
        self.authority = authority
        self.timeout = timeout
        # `Budgets` holds each user's usage and limits, and has one instance per process.
        self.account = account or ResourceAccount(node.singleton(Budgets).for_user(user))
        self.connection = connection
        self._has_partial_result = False

    async def execute(self, op: ops.Operation | TxnBody) -> Response:
        """Send an operation to the node as the user, within the user's in-flight limit.

        Returns:
            The operation's result and the store's revision.

        Raises:
            EtcdError: The operation needs a leader and there is none, or the user has too many
                requests in flight.
            RequestError: The request failed.
        """
        is_local = getattr(op, "serializable", False) or isinstance(op, _LEADERLESS_OPERATIONS)
        await self.ensure_ready(needs_leader=not is_local)
        limiter = self.limiter(_classify_request(op))
        await limiter.acquire(self.timeout, self._has_partial_result)
        try:
            reply = await self.kv.execute(op, timeout=self.timeout)
        finally:
            limiter.release()
        # A call may need several requests, for example one per page, and keeps the earlier results
        # in memory. Its further requests get priority, so that it finishes and frees them soon.
        # Watch streams are excluded, because they may never finish.
        self._has_partial_result = not isinstance(op, ops.Watch)
        if isinstance(op, _CHARGED_OPERATIONS):
            self.charge_response(estimate_result_bytes(reply.result))
        return reply

    async def ensure_ready(self, *, needs_leader: bool = True) -> None:
        """Prepare the node for a request. Call this before using `kv` directly.

        Args:
            needs_leader: False for a request that the node can serve from its own state.

        Raises:
            EtcdError: The request needs a leader, and there is none.
        """
        node = self.node
        if needs_leader and not node.has_leader:
            raise no_leader()
        if not node.is_initialized and node.has_leader:
            await node.initialize()

    def limiter(self, kind: RequestKind) -> RequestLimiter:
        """Return the user's in-flight limiter. Acquire it when using `kv` directly."""
        return self.account.budget.limiters[kind]

    def charge_response(self, size: int) -> None:
        """Charge `size` bytes until the next response is sent, or release them if negative."""
        self.account.resize_response(self.account.response_bytes + size)

    def header(self, revision: int) -> pb.ResponseHeader:
        """Return a response header with the given revision."""
        return self.node.header(revision)


def _classify_request(op: ops.Operation | TxnBody) -> RequestKind:
    if isinstance(op, TxnBody):
        return RequestKind.READ_WRITE if classify_txn(op).reads else RequestKind.WRITE
    if isinstance(op, ops.LeaseRenew):
        return RequestKind.RENEWAL
    return RequestKind.WRITE if op.kind.is_mutation else RequestKind.READ
