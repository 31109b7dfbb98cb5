"""etcd's Lease service. etcd leases are dkv leases with the same IDs, and TTLs in whole seconds."""

import asyncio
import random
import time
from collections.abc import AsyncGenerator, AsyncIterator

from dkv._limits import KIB, MAX_LEASE_ID, MAX_LEASE_TTL_MS
from dkv._protocol import ops
from dkv._protocol.results import LeasesResult
from dkv.client import Code, Denied, Rejected
from dkv_services.etcd.call import EtcdCall
from dkv_services.etcd.errors import (
    FAILED_PRECONDITION,
    OUT_OF_RANGE,
    EtcdError,
    invalid_argument,
    no_leader,
)
from dkv_services.etcd.handlers.validation import check_lease
from dkv_services.etcd.limits import ETCD_MAX_RENEWALS, ETCD_MAX_USER_RENEWALS
from dkv_services.etcd.node_view import CUT_OFF_S, NodeView
from dkv_services.etcd.proto import etcd_pb2 as pb

# The memory that is charged for each pending renewal.
# It is twice the size of the task and request, to allow for fragmentation: a few surviving
# small objects keep Python from reusing a whole block.
_RENEWAL_BYTES = 12 * KIB
# A lease ID is 52 bits of Unix microseconds, which last until 2112, followed by random bits.
_RANDOM_BITS = 10
_LEADER_CHECK_INTERVAL_S = 0.1


class LeaseIdGenerator:
    """Generates increasing lease IDs, as etcd does. Collisions between nodes are rare."""

    def __init__(self, _node: NodeView) -> None:
        self._last_id = 0

    def generate(self) -> int:
        """Return a new ID."""
        now_us = time.time_ns() // 1_000
        candidate = now_us << _RANDOM_BITS | random.getrandbits(_RANDOM_BITS)
        self._last_id = max(candidate, self._last_id + 1)
        return self._last_id


async def grant(call: EtcdCall, request: pb.LeaseGrantRequest) -> pb.LeaseGrantResponse:
    """Grant a lease. The node rounds a short TTL up to its minimum."""
    ttl_ms = max(request.TTL, 0) * 1_000
    if ttl_ms > MAX_LEASE_TTL_MS:
        raise EtcdError(OUT_OF_RANGE, "etcdserver: too large lease TTL")
    if request.ID < 0:
        raise invalid_argument(
            f"lease ID {request.ID} is outside dkv's range of 1 to 2^63-1; "
            "use 0 to let the server choose an ID"
        )
    while True:
        lease = request.ID or call.node.singleton(LeaseIdGenerator).generate()
        try:
            response = await call.execute(ops.LeaseGrant(lease=lease, ttl_ms=ttl_ms))
            return pb.LeaseGrantResponse(
                header=call.header(response.store_revision), ID=lease, TTL=response.result // 1_000
            )
        except Denied:
            # The node denies any use of another user's lease, but here the ID is merely taken.
            existing = await call.execute(ops.Leases(lease=lease))
            if not LeasesResult.from_wire(existing.result).leases:
                raise
            if request.ID:
                raise EtcdError(FAILED_PRECONDITION, "etcdserver: lease already exists") from None
        except Rejected as error:
            if request.ID or error.code is not Code.LEASE_EXISTS:
                raise


async def revoke(call: EtcdCall, request: pb.LeaseRevokeRequest) -> pb.LeaseRevokeResponse:
    """Revoke a lease, and delete its keys."""
    check_lease(request.ID)
    op = ops.LeaseRevoke(lease=request.ID)
    try:
        revision = await call.commit(op)
    except Rejected as error:
        if error.code is not Code.TXN_TOO_LARGE:
            raise
        # A restored lease can exceed a transaction. Its keys are deleted in several revisions.
        revision = (await call.execute(op)).store_revision
    return pb.LeaseRevokeResponse(header=call.header(revision))


async def keep_alive(
    call: EtcdCall, requests: AsyncIterator[pb.LeaseKeepAliveRequest]
) -> AsyncGenerator[pb.LeaseKeepAliveResponse]:
    """Renew leases, and respond in request order.

    Each renewal waits for a commit, so they run concurrently. While too many are pending, no
    further requests are read.
    """
    renewals: asyncio.Queue[asyncio.Task[pb.LeaseKeepAliveResponse] | None] = asyncio.Queue()
    budget = call.account.budget
    response_sent = asyncio.Event()
    pending_count = 0  # Requests that have been read but not answered.
    running_count = 0  # Those of them whose task has not ended.

    def has_capacity() -> bool:
        # The memory limit alone does not bound the tasks. An evicted stream's charges are released
        # at once, but its tasks end later, and meanwhile other streams would keep creating more.
        # So a stream's limit shrinks as the tasks of the user's other streams fill a shared limit.
        # Finished tasks do not count, or clients that stop reading would slow down all others.
        free_fraction = 1 - (budget.running_renewals - running_count) / ETCD_MAX_USER_RENEWALS
        return pending_count < max(ETCD_MAX_RENEWALS * free_fraction, 1)

    def count_running(change: int) -> None:
        nonlocal running_count
        running_count += change
        budget.running_renewals += change

    async def read_requests() -> None:
        nonlocal pending_count
        try:
            async for request in requests:
                call.account.charge(_RENEWAL_BYTES)
                task = asyncio.create_task(_renew(call, request.ID))
                count_running(1)
                task.add_done_callback(lambda _task: count_running(-1))
                renewals.put_nowait(task)
                pending_count += 1
                while not has_capacity():
                    response_sent.clear()
                    await response_sent.wait()
        finally:
            renewals.put_nowait(None)

    reader = asyncio.create_task(read_requests())
    renewal = None
    try:
        while renewal := await renewals.get():
            yield await _await_renewal(call.node, renewal)
            call.account.charge(-_RENEWAL_BYTES)
            pending_count -= 1
            response_sent.set()
        await reader  # Raises if a request was invalid.
    finally:
        tasks: list[asyncio.Task[object]] = [reader, renewal] if renewal else [reader]
        while not renewals.empty():
            if renewal := renewals.get_nowait():
                tasks.append(renewal)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def time_to_live(
    call: EtcdCall, request: pb.LeaseTimeToLiveRequest
) -> pb.LeaseTimeToLiveResponse:
    """Return a lease's remaining TTL in whole seconds, or -1 if the lease does not exist."""
    lease = request.ID
    if lease <= 0:
        return pb.LeaseTimeToLiveResponse(header=await _read_header(call), ID=lease, TTL=-1)
    keys: list[bytes] = []
    token = b""
    while True:
        response = await call.read(ops.Leases(lease=lease, token=token))
        page = LeasesResult.from_wire(response.result)
        token = page.token
        header = call.header(response.store_revision)
        if not page.leases:
            return pb.LeaseTimeToLiveResponse(header=header, ID=lease, TTL=-1)
        row = page.leases[0]
        if request.keys:
            keys += row.keys
        if not (token and keys):
            # `remaining_ms` is as of the last log entry, and some time has passed since. A value of
            # 5,000 thus means just under 5 s. Subtract 1 ms so that it is rounded down to 4.
            remaining_s = max(row.remaining_ms - 1, 0) // 1_000
            return pb.LeaseTimeToLiveResponse(
                header=header, ID=lease, TTL=remaining_s, grantedTTL=row.ttl_ms // 1_000, keys=keys
            )


async def list_leases(call: EtcdCall, _request: pb.LeaseLeasesRequest) -> pb.LeaseLeasesResponse:
    """List the leases in order of expiry, as etcd does."""
    # The rows also have keys, which would take far more memory than the response.
    expiries: list[tuple[int, int]] = []
    token = b""
    while True:
        response = await call.read(ops.Leases(token=token))
        page = LeasesResult.from_wire(response.result)
        token = page.token
        expiries += [(lease.remaining_ms, lease.id) for lease in page.leases]
        if not token:
            break
    result = pb.LeaseLeasesResponse(header=call.header(response.store_revision))
    add_status = result.leases.add
    for _remaining_ms, lease in sorted(expiries):
        add_status().ID = lease
    return result


async def _await_renewal(
    node: NodeView, renewal: asyncio.Task[pb.LeaseKeepAliveResponse]
) -> pb.LeaseKeepAliveResponse:
    """Return a renewal's response, or fail in time for the client to try another node.

    A node notices an outage late if its leader is cut off with it. An unanswered renewal shows how
    long the outage has really lasted.
    """
    wait_s = CUT_OFF_S
    while not renewal.done():
        await asyncio.wait([renewal], timeout=wait_s)
        if not (renewal.done() or node.has_leader):
            raise no_leader()
        wait_s = _LEADER_CHECK_INTERVAL_S
    return renewal.result()


async def _renew(call: EtcdCall, lease: int) -> pb.LeaseKeepAliveResponse:
    if lease <= 0:
        return pb.LeaseKeepAliveResponse(header=await _read_header(call), ID=lease, TTL=0)
    response = await call.execute(ops.LeaseRenew(lease=lease))
    header = call.header(response.store_revision)
    return pb.LeaseKeepAliveResponse(header=header, ID=lease, TTL=response.result // 1_000)


async def _read_header(call: EtcdCall) -> pb.ResponseHeader:
    """Return a header with the current revision, using a lookup that every user may make."""
    reply = await call.execute(ops.Leases(lease=MAX_LEASE_ID))
    return call.header(reply.store_revision)
