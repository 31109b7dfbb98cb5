"""The context that a handler receives with each etcd call.

A handler charges the data that it keeps to the call's `ResourceAccount`, which counts it against
the port's memory limit.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Any

from dkv._limits import KIB
from dkv._protocol import ops
from dkv._protocol.results import TxnResult
from dkv._protocol.txn import TxnBody, classify_txn
from dkv.client import Code, RequestError
from dkv.client._results import Response
from dkv_services.etcd.auth.caller_client import CallerClient
from dkv_services.etcd.budgets import FLAT_MESSAGE_BYTES, Budgets, RequestKind, ResourceAccount
from dkv_services.etcd.errors import no_leader
from dkv_services.etcd.node_view import NodeView
from dkv_services.etcd.port_client import PortClient
from dkv_services.etcd.proto import etcd_pb2 as pb
from dkv_services.etcd.transport.connection import CallMemory

_LEADERLESS_OPERATIONS = (ops.Members, ops.Status)
_UNANSWERED_CODES = (Code.TIMEOUT, Code.CONNECTION_LOST)
ITEM_OVERHEAD_BYTES = 512  # Approximate memory of an item, excluding its key and value.
_KEY_OVERHEAD_BYTES = 64  # The same for a bare key in a list.


class EtcdCall:
    """One etcd call: who makes it, and how to reach the node on that user's behalf.

    Attributes:
        node: The port's view of its node.
        kv: A client with the caller's permissions; the port's admin client for a public method.
        user: The authenticated user, or "" for an anonymous call.
        authority: The HOST:PORT that the caller connected to, from the request headers.
        timeout: Timeout in seconds for each request to the node.
        account: Where the handler charges the memory that it keeps (see `budgets`).
        memory: What the transport holds for the call.
        request_bytes: The size of a unary call's request.
        is_java_watch: Whether this is a Watch call of a Java client.
        is_java_watch_with_token: Whether that client has also logged in.
    """

    __slots__ = (
        "account",
        "authority",
        "is_java_watch",
        "is_java_watch_with_token",
        "kv",
        "memory",
        "node",
        "request_bytes",
        "timeout",
        "user",
    )

    def __init__(
        self,
        node: NodeView,
        kv: PortClient | CallerClient,
        user: str = "",
        authority: str = "",
        timeout: float = 5.0,
        account: ResourceAccount | None = None,
        memory: CallMemory | None = None,
    ) -> None:
        self.node = node
        self.kv = kv
        self.user = user
        self.authority = authority
        self.timeout = timeout
        self.account = account or ResourceAccount(node.singleton(Budgets).for_user(user))
        self.memory = memory
        self.request_bytes = 0
        self.is_java_watch = False
        self.is_java_watch_with_token = False

    async def execute(self, op: ops.Operation | TxnBody) -> Response:
        """Send an operation to the node as the user, within the user's in-flight limit.

        Returns:
            The operation's result and the store's revision.

        Raises:
            EtcdError: The operation needs a leader, and the node is cut off.
            RequestError: The request failed.
        """
        if not (self.node.has_leader and self.node.is_initialized):
            is_local = getattr(op, "serializable", False) or isinstance(op, _LEADERLESS_OPERATIONS)
            await self.ensure_ready(needs_leader=not is_local)
        # If all other large reads wait for this call, it skips its user's queue.
        is_exclusive = self.account is self.account.pool.exclusive_reader
        limiter = None if is_exclusive else self.limiter(_classify_request(op))
        if limiter:
            await limiter.acquire()
        try:
            return await self.kv.execute(op, timeout=self.timeout)
        except (asyncio.CancelledError, RequestError) as error:
            if not isinstance(error, RequestError) or error.code in _UNANSWERED_CODES:
                self.node.abandoned_bytes += self.request_bytes + KIB
            raise
        finally:
            if limiter:
                limiter.release()

    async def commit(self, op: ops.Delete | ops.LeaseRevoke) -> int:
        """Like `execute`, but return the store's revision directly after the operation.

        Concurrent writes share a message, whose reply has the revision after the last of them. A
        transaction's result has its own.
        """
        reply = await self.execute(TxnBody(then=(op,)))
        return TxnResult.from_wire(reply.result).revision

    async def read(self, op: ops.Get | ops.List | ops.ReadTxn | ops.Leases) -> Response:
        """Like `execute`, but charge the result to the response, waiting for memory if necessary.

        Raises:
            ResponseTooLargeError: The response can never fit.
        """
        estimate = _ESTIMATORS.get(type(op), estimate_result_bytes)
        reply = await self.execute(op)
        size = estimate(reply.result)
        if size <= FLAT_MESSAGE_BYTES and type(op) is ops.Get:  # Other reads can have many pages.
            return reply
        memory = self.account.pool
        if not memory.would_wait(self.account, size):
            await memory.reserve(self.account, size)
            return reply
        del reply  # Any number of calls may be waiting, so they must not keep their results.
        await memory.reserve(self.account, size)
        reply = await self.execute(op)
        self.charge_response(estimate(reply.result) - size)
        return reply

    async def ensure_ready(self, *, needs_leader: bool = True) -> None:
        """Prepare the node for a request. Call this before using `kv` directly.

        Args:
            needs_leader: False for a request that the node can serve from its own state.

        Raises:
            EtcdError: The request needs a leader, and the node is cut off.
        """
        node = self.node
        # A write that waits here, and not in the node, is known to have had no effect if it fails.
        if needs_leader and not await node.wait_for_leader():
            raise no_leader()
        if not node.is_initialized and node.has_leader:
            await node.initialize()

    def limiter(self, kind: RequestKind) -> asyncio.Semaphore:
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


def estimate_result_bytes(value: object) -> int:
    """Estimate the memory of a decoded result, which can be 100 times its size on the wire."""
    if isinstance(value, (bytes, str)):
        return len(value)
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, (list, tuple)):
        return ITEM_OVERHEAD_BYTES + sum(map(estimate_result_bytes, value))
    return 8


def _estimate_page_bytes(page: Any) -> int:
    """Estimate a `ListResult` in wire form, which is too slow with `estimate_result_bytes`."""
    items, *_ = page
    return _estimate_items_bytes(items)


def _estimate_items_bytes(items: Iterable[Any]) -> int:
    """Estimate items in wire form, which start with the key and the value."""
    return sum([len(item[0]) + len(item[1] or b"") + ITEM_OVERHEAD_BYTES for item in items])


def estimate_events_bytes(result: Any) -> int:
    """Estimate a `WatchResult` in wire form. An event ends with the previous item, or None."""
    events, *_ = result
    return _estimate_items_bytes(events) + _estimate_items_bytes(e[-1] for e in events if e[-1])


def _estimate_leases_bytes(page: Any) -> int:
    """Estimate a `LeasesResult` in wire form. A lease ends with its keys."""
    leases, *_ = page
    keys = [key for lease in leases for key in lease[-1]]
    return len(leases) * ITEM_OVERHEAD_BYTES + len(keys) * _KEY_OVERHEAD_BYTES + sum(map(len, keys))


def _estimate_get_bytes(result: Any) -> int:
    """Estimate a `GetResult` in wire form, which starts with the value."""
    return len(result[0]) + ITEM_OVERHEAD_BYTES if result else 0


_ESTIMATORS: dict[type, Callable[[Any], int]] = {
    ops.Get: _estimate_get_bytes,
    ops.List: _estimate_page_bytes,
    ops.Leases: _estimate_leases_bytes,
}
