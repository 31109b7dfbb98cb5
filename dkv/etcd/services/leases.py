"""etcd's Lease service. Its leases are dkv's, with the same ids; TTLs are whole seconds."""

import asyncio
import random
import time
from collections.abc import AsyncGenerator, AsyncIterator

from dkv.client import Code, Rejected
from dkv.etcd.call import Call, Message
from dkv.etcd.errors import OUT_OF_RANGE, EtcdError
from dkv.etcd.node_view import NodeView
from dkv.etcd.services.validation import check_lease, invalid
from dkv.limits import ETCD_MAX_RENEWALS, KIB, MAX_LEASE_ID, MAX_LEASE_TTL_MS

# Twice what its task and request take: Python cannot reuse the memory of small objects for large
# ones while a few of them survive.
_RENEWAL_BYTES = 12 * KIB
_RENEWALS_IF_SHORT = 32  # unanswered, of one stream, while half of its user's memory is taken
_RANDOM_BITS = 10  # after the microseconds, which fit into the other 52 until the year 2112


class LeaseIds:
    """Draws ids that rise, as etcd's do. Two ports rarely draw the same."""

    def __init__(self, _node: NodeView) -> None:
        self._last = 0

    def draw(self) -> int:
        now = time.time_ns() // 1_000 << _RANDOM_BITS | random.getrandbits(_RANDOM_BITS)
        self._last = max(now, self._last + 1)
        return self._last


async def grant(call: Call, request: Message) -> Message:
    """Grant a lease. The node raises a TTL to its minimum."""
    given = request.get("ID", 0)
    ttl_ms = max(request.get("TTL", 0), 0) * 1_000
    if ttl_ms > MAX_LEASE_TTL_MS:
        raise EtcdError(OUT_OF_RANGE, "etcdserver: too large lease TTL")
    if not 0 <= given <= MAX_LEASE_ID:
        raise invalid("dkv's lease IDs are from 1 to 2^62-1: send 0, and the server draws one")
    while True:
        lease = given or call.node.part(LeaseIds).draw()
        try:
            granted_ms, revision = await call.ask("grant", lease=lease, ttl_ms=ttl_ms)
            return {"header": call.header(revision), "ID": lease, "TTL": granted_ms // 1_000}
        except Rejected as error:
            if given or error.code is not Code.LEASE_EXISTS:
                raise


async def revoke(call: Call, request: Message) -> Message:
    """End a lease, and delete its keys in one revision."""
    lease = request.get("ID", 0)
    check_lease(lease, least=1)
    return {"header": call.header((await call.ask("revoke", lease=lease)).revision)}


async def keep_alive(call: Call, requests: AsyncIterator[Message]) -> AsyncGenerator[Message, None]:
    """Renew leases, and answer in the order of the requests.

    A node collects renewals for up to 250 ms, so they run at the same time. While
    ETCD_MAX_RENEWALS of them wait to be answered, no further request is read."""
    renewals: asyncio.Queue[asyncio.Task[Message] | None] = asyncio.Queue()
    budget = call.account.budget
    answered = asyncio.Event()
    unanswered = 0

    def has_room() -> bool:
        is_short = budget.held_bytes > budget.port.limits.user_bytes // 2
        return unanswered < (_RENEWALS_IF_SHORT if is_short else ETCD_MAX_RENEWALS)

    async def read() -> None:
        nonlocal unanswered
        try:
            async for request in requests:
                call.account.charge(_RENEWAL_BYTES)
                renewals.put_nowait(asyncio.create_task(_renew(call, request.get("ID", 0))))
                unanswered += 1
                while not has_room():
                    answered.clear()
                    await answered.wait()
        finally:
            renewals.put_nowait(None)

    reader = asyncio.create_task(read())
    try:
        while renewal := await renewals.get():
            yield await renewal
            call.account.charge(-_RENEWAL_BYTES)
            unanswered -= 1
            answered.set()
        await reader  # it raises if a request was bad
    finally:
        left = [reader, *filter(None, [renewals.get_nowait() for _ in range(renewals.qsize())])]
        for task in left:
            task.cancel()
        await asyncio.gather(*left, return_exceptions=True)


async def time_to_live(call: Call, request: Message) -> Message:
    """Tell how many whole seconds a lease has left; -1 if it has ended."""
    lease = request.get("ID", 0)
    keys = list[bytes]()
    token = b""
    if not 0 < lease <= MAX_LEASE_ID:
        return {"header": await _present_header(call), "ID": lease, "TTL": -1}
    while True:
        (rows, token), revision = await call.ask("leases", lease=lease, token=token)
        reply = {"header": call.header(revision), "ID": lease, "TTL": -1}
        if not rows:
            return reply
        _lease, ttl_ms, left_ms, _owner, _count, more_keys = rows[0][:6]
        keys += more_keys if request.get("keys") else ()
        if not (token and keys):
            # Some time has passed since the entry from which `left_ms` counts.
            left = max(left_ms - 1, 0) // 1_000
            return reply | {"TTL": left, "grantedTTL": ttl_ms // 1_000, "keys": keys}


async def list_leases(call: Call, _request: Message) -> Message:
    """List the leases in the order in which they would expire, as etcd does."""
    found = []
    token = b""
    while True:
        (rows, token), revision = await call.ask("leases", token=token)
        found += [(left_ms, lease) for lease, _ttl_ms, left_ms, *_more in rows]
        if not token:
            leases = [{"ID": lease} for _left_ms, lease in sorted(found)]
            return {"header": call.header(revision), "leases": leases}


async def _renew(call: Call, lease: int) -> Message:
    if not 0 < lease <= MAX_LEASE_ID:
        return {"header": await _present_header(call), "ID": lease, "TTL": 0}
    ttl_ms, revision = await call.ask("renew", lease=lease)
    return {"header": call.header(revision), "ID": lease, "TTL": ttl_ms // 1_000}


async def _present_header(call: Call) -> Message:
    """For a request about an id that no lease can have. Every user may ask for a lease."""
    return call.header((await call.ask("leases", lease=MAX_LEASE_ID)).revision)
