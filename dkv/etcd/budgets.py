"""Per-user resource limits of the etcd port.

The port translates the calls of all its users into requests to its dkv node. The limits keep one
user from starving the others.

Every user has a `Budget`, and all unauthenticated connections share another. If the port does not
require authentication, its anonymous callers count as one user. A budget covers:

    resource               at the limit
    event-loop time        the user's tasks wait (scheduler.py)
    requests to the node   the user's requests wait for a slot in a `RequestLimiter`
    memory                 the user's stalled or largest calls and connections are evicted
    connections            the user with the most connections loses one (transport/connection.py)
    watches                new watches are rejected (services/watch_feed.py)
    lease renewals         streams read fewer requests ahead (services/leases.py)

Each connection and each call has a `ResourceAccount`, to which it charges memory before keeping it.
The size of a response from the node is not known in advance, so each request in flight counts as a
maximum-size response. When the whole port is short of memory, eviction starts with the user who
uses the most.
"""

import asyncio
import gc
from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from enum import IntEnum, auto
from time import monotonic
from typing import NamedTuple

from dkv import limits
from dkv.etcd.errors import too_many_requests
from dkv.etcd.scheduler import RunQueue
from dkv.host.heap import trim_heap

_CONTAINER_BYTES = 200  # Approximate size of a small dict, list or tuple.
_LOGIN_BYTES = 128 * limits.KIB  # A connection that only logs in stays below this.
_RESPONSE_BYTES = 2 * limits.MAX_LIST_BYTES  # One page from the node, both encoded and decoded.
_GC_THRESHOLD_BYTES = 128 * limits.MIB
_TRIM_THRESHOLD_BYTES = 32 * limits.MIB
# Eviction sorts all accounts, so it frees a little extra in order to run less often.
_SPARE_FRACTION = 1 / 32


class BudgetLimits(NamedTuple):
    """Memory limits, and how long a client may leave responses unread. See `dkv.limits`."""

    port_bytes: int = limits.ETCD_MAX_PORT_BYTES
    user_bytes: int = limits.ETCD_MAX_USER_BYTES
    unauthenticated_bytes: int = limits.ETCD_MAX_UNAUTHENTICATED_BYTES
    stall_s: float = limits.ETCD_STALL_S


class RequestKind(IntEnum):
    """The kinds of requests to the node. Each has its own limiter, so none blocks another."""

    READ = auto()
    READ_WRITE = auto()  # A transaction that also returns values.
    WRITE = auto()
    RENEWAL = auto()  # A lease renewal.
    CATCH_UP = auto()  # All reads for one batch of history of a lagging watch.


_MAX_IN_FLIGHT = {
    RequestKind.READ: limits.ETCD_MAX_USER_READS,
    RequestKind.READ_WRITE: limits.ETCD_MAX_USER_READS // 2,
    RequestKind.WRITE: limits.SEQUENCE_WINDOW,  # As many as one dkv client may have in flight.
    RequestKind.RENEWAL: limits.ETCD_MAX_USER_RENEWALS,
    RequestKind.CATCH_UP: limits.ETCD_MAX_USER_CATCH_UPS,
}


class Budgets:
    """All budgets of the port.

    `NodeView.singleton(Budgets)` creates the only instance, and passes the unused `_node`.
    `clean_up_forever` must run as a background task.

    Attributes:
        used_bytes: Memory charged by all authenticated users.
        dropped_bytes: Memory evicted or released in bulk since the last garbage collection.
        in_flight: All users' requests to the node that await a response.
        stalled: Accounts that wait for their client to read; see `ResourceAccount.begin_stall`.
    """

    def __init__(self, _node: object = None) -> None:
        self.limits = BudgetLimits()
        self.used_bytes = 0
        self.dropped_bytes = 0
        self.in_flight = Counter[RequestKind]()
        self.stalled: dict[ResourceAccount, Callable[[], bool] | None] = {}
        self.unauthenticated = Budget(self, None)
        self._users: dict[str, Budget] = {}

    def for_user(self, user: str) -> "Budget":
        """Return a user's budget. The empty name stands for all anonymous callers."""
        if user not in self._users:
            self._users[user] = Budget(self, user)
        return self._users[user]

    def reclaim(self) -> None:
        """Bring the port below its memory limit, evicting from the largest budgets first."""
        for budget in sorted(self._users.values(), key=lambda budget: -budget.used_bytes):
            excess = self.used_bytes - self.limits.port_bytes
            if excess <= 0:
                break
            budget.shrink_to(budget.used_bytes - excess)

    def evict_stalled(self, now_s: float) -> None:
        """Evict the accounts whose client has not read for too long. `now_s` is monotonic."""
        for account, is_exempt in list(self.stalled.items()):
            if account.waited_s(now_s) > self.limits.stall_s and not (is_exempt and is_exempt()):
                account.evict(f"the client has not read any responses for {self.limits.stall_s:g}s")

    async def clean_up_forever(self) -> None:
        """Evict stalled accounts, and free the garbage that finished calls leave behind."""
        next_collection_s = 0.0
        while True:
            previous_bytes = self.used_bytes
            await asyncio.sleep(1)
            self.dropped_bytes += max(previous_bytes - self.used_bytes, 0)
            # Cancelled tasks leave reference cycles, which keep their responses in memory although
            # no budget counts them any more. Python triggers collections by object count, not by
            # size, so a lot of such memory could pile up. Force a collection instead.
            if self.dropped_bytes > _GC_THRESHOLD_BYTES and monotonic() > next_collection_s:
                self.dropped_bytes = 0
                start_s = monotonic()
                gc.collect()
                # A collection pauses all users, so limit collections to a tenth of the time.
                next_collection_s = start_s + 10 * (monotonic() - start_s)
            # Python allocates small objects outside the malloc heap, so they cannot reuse the
            # memory that large objects have freed. Return that memory to the operating system.
            if max(previous_bytes, self.used_bytes) > _TRIM_THRESHOLD_BYTES:
                trim_heap()
            self.evict_stalled(monotonic())


class Budget:
    """The resources that one user consumes.

    Attributes:
        pool: All users' budgets, with the port-wide totals and limits.
        user: The user's name, or None for the budget of unauthenticated connections.
        used_bytes: The sum over the user's accounts.
        queued_event_bytes: The part of `used_bytes` that is queued watch events.
        abandoned_bytes: Size of cancelled or failed requests that the node may not have read yet.
        watches: The number of watches, weighted by key length (`watch_feed.watch_weight`).
        running_renewals: The number of unfinished tasks that renew the user's leases.
    """

    def __init__(self, pool: Budgets, user: str | None) -> None:
        self.pool = pool
        self.user = user
        self.is_authenticated = user is not None
        # The user's tasks wait here for event-loop time, and so do connections with unparsed input,
        # which the queue calls sources. All unauthenticated connections share one queue. It prefers
        # new connections, so that a client can log in while others flood the port.
        self.run_queue = RunQueue(prefers_new_sources=not self.is_authenticated)
        self.limiters = {kind: RequestLimiter(kind, self) for kind in RequestKind}
        self.accounts: dict[ResourceAccount, None] = {}  # An ordered set, oldest first.
        self.used_bytes = 0
        self.queued_event_bytes = 0
        self.abandoned_bytes = 0
        self.watches = 0
        self.running_renewals = 0

    def shrink_to(self, size: int) -> None:
        """Evict accounts until the budget uses at most `size` bytes."""
        now_s = monotonic()

        def eviction_priority(account: ResourceAccount) -> tuple[bool, float]:
            if not self.is_authenticated:
                # First evict accounts that are larger than a login needs, then the oldest ones. If
                # the largest always went first, an attacker could fill the budget with tiny
                # connections. Every real login would then be the largest account, and be evicted.
                return account.used_bytes > _LOGIN_BYTES, 0
            waited_s = account.waited_s(now_s)
            is_protected = account.is_urgent and waited_s < 1
            # Prefer large accounts whose client is slow, and whose eviction aborts few calls.
            return not is_protected, account.used_bytes * (1 + 10 * waited_s) / (1 + account.calls)

        owner = f"user {self.user}" if self.user else "unauthenticated clients"
        for account in sorted(self.accounts, key=eviction_priority, reverse=True):
            if self.used_bytes <= size * (1 - _SPARE_FRACTION):
                break
            if account.used_bytes:
                account.evict(
                    f"pending requests and responses of {owner} exceeded the memory limit"
                )


class ResourceAccount:
    """The memory of one connection or call, and the queue in which its tasks are scheduled.

    Args:
        budget: The budget to charge, until `move_to` is called.
        on_evict: Called with the reason for an eviction. Must close the connection or call.

    Attributes:
        calls: For a connection, the number of running calls that its eviction would abort.
        response_bytes: The part of `used_bytes` that belongs to the next response.
        waiting_since_s: Monotonic time at which the wait for the client began; 0 if not waiting.
        is_urgent: Whether the account is scheduled first and evicted last, as lease renewals are.
    """

    __slots__ = (
        "_on_evict",
        "budget",
        "calls",
        "is_closed",
        "is_urgent",
        "response_bytes",
        "run_queue",
        "used_bytes",
        "waiting_since_s",
    )

    def __init__(self, budget: Budget, on_evict: Callable[[str], None] | None = None) -> None:
        self.budget = budget
        self.run_queue = budget.run_queue
        self.used_bytes = 0
        self.calls = 0
        self.response_bytes = 0
        self.waiting_since_s = 0.0
        self.is_urgent = False
        self.is_closed = False
        self._on_evict = on_evict
        budget.accounts[self] = None

    def charge(self, size: int) -> None:
        """Add `size` bytes, which may be negative. May evict any account, including this one."""
        if self.is_closed:
            return
        budget = self.budget
        pool = budget.pool
        self.used_bytes += size
        budget.used_bytes += size
        if not budget.is_authenticated:
            # This memory stays out of the port's total, so that it cannot get a user evicted.
            if size > 0 and budget.used_bytes > pool.limits.unauthenticated_bytes:
                budget.shrink_to(pool.limits.unauthenticated_bytes)
            return
        pool.used_bytes += size
        if size > 0:
            if budget.used_bytes > pool.limits.user_bytes:
                budget.shrink_to(pool.limits.user_bytes)
            if pool.used_bytes > pool.limits.port_bytes:
                pool.reclaim()

    def resize_response(self, size: int) -> None:
        """Set the bytes that are held for the next response."""
        change = size - self.response_bytes
        self.response_bytes = size
        self.charge(change)

    def move_to(self, budget: Budget) -> None:
        """Transfer the account's current and future charges to another budget."""
        if budget is self.budget or self.is_closed:
            return
        size = self.used_bytes
        self.charge(-size)
        del self.budget.accounts[self]
        self.budget = budget
        self.run_queue = budget.run_queue
        budget.accounts[self] = None
        self.charge(size)

    def begin_stall(self, is_exempt: Callable[[], bool] | None = None) -> None:
        """Start or restart the timeout within which the client must read.

        Args:
            is_exempt: Called after the timeout. Returns True if the client is not the cause.
        """
        if not self.is_closed:
            self.waiting_since_s = monotonic()
            self.budget.pool.stalled[self] = is_exempt

    def end_stall(self) -> None:
        """Cancel the timeout of `begin_stall`."""
        self.waiting_since_s = 0
        self.budget.pool.stalled.pop(self, None)

    def waited_s(self, now_s: float) -> float:
        """Return how long the account has been waiting for its client."""
        return now_s - self.waiting_since_s if self.waiting_since_s else 0

    def evict(self, reason: str) -> None:
        """Close the account, and abort its connection or call."""
        on_evict = self._on_evict
        self.budget.pool.dropped_bytes += self.used_bytes
        self.close()
        # The account's tasks must free their memory before other queued tasks allocate more.
        self.is_urgent = True
        if on_evict is not None:
            on_evict(reason)

    def close(self) -> None:
        """Release all charges, and ignore later ones."""
        if not self.is_closed:
            self.charge(-self.used_bytes)
            self.end_stall()
            self.is_closed = True
            self._on_evict = None
            del self.budget.accounts[self]


class RequestLimiter:
    """Limits one user's requests of one kind that are in flight at the node.

    A sixteenth of the user's limit is always available. A further request needs all of these:

    - The user is authenticated.
    - All users together have fewer requests of this kind in flight than twice the per-user limit.
    - If the request reads values, both the user and the port have memory left for the responses.
    """

    def __init__(self, kind: RequestKind, budget: Budget) -> None:
        self._kind = kind
        self._budget = budget
        self._port_in_flight = budget.pool.in_flight
        self._guaranteed_slots = max(_MAX_IN_FLIGHT[kind] // 16, 1)
        self._size = _MAX_IN_FLIGHT[kind] if budget.is_authenticated else self._guaranteed_slots
        self._in_flight = 0
        self._priority_waiters: deque[asyncio.Future[None]] = deque()
        self._normal_waiters: deque[asyncio.Future[None]] = deque()

    async def acquire(
        self, timeout_s: float | None = None, has_partial_result: bool = False
    ) -> None:
        """Wait for a slot, which the caller must `release`.

        Args:
            timeout_s: How long to wait, or None for no limit.
            has_partial_result: Whether the call already holds some data, such as its first page.
                Such calls have priority, so that few partial results are in memory at once.

        Raises:
            EtcdError: The timeout has passed.
        """
        if not (self._priority_waiters or self._normal_waiters) and self._try_acquire():
            return
        waiters = self._priority_waiters if has_partial_result else self._normal_waiters
        waiter = asyncio.get_running_loop().create_future()
        waiters.append(waiter)
        try:
            async with asyncio.timeout(timeout_s):
                await waiter
        except (TimeoutError, asyncio.CancelledError) as error:
            if waiter.cancelled():
                with suppress(ValueError):
                    waiters.remove(waiter)
            else:
                self.release()
            if isinstance(error, TimeoutError):
                raise too_many_requests() from None
            raise

    def release(self) -> None:
        """Free a slot, and wake the waiters that can now get one."""
        self._in_flight -= 1
        self._port_in_flight[self._kind] -= 1
        while waiters := self._priority_waiters or self._normal_waiters:
            if waiters[0].cancelled():
                waiters.popleft()
            elif self._try_acquire():
                waiters.popleft().set_result(None)
            else:
                break

    async def __aenter__(self) -> None:
        await self.acquire()

    async def __aexit__(self, *_exception: object) -> None:
        self.release()

    def _try_acquire(self) -> bool:
        if self._in_flight >= self._guaranteed_slots and not self._has_spare_slot():
            return False
        self._in_flight += 1
        self._port_in_flight[self._kind] += 1
        return True

    def _has_spare_slot(self) -> bool:
        if self._in_flight >= self._size or self._port_in_flight[self._kind] >= 2 * self._size:
            return False
        if self._kind not in (RequestKind.READ, RequestKind.READ_WRITE):
            return True
        pool = self._budget.pool
        port_reads = pool.in_flight[RequestKind.READ] + pool.in_flight[RequestKind.READ_WRITE]
        return (
            self._budget.used_bytes + self._in_flight * _RESPONSE_BYTES < pool.limits.user_bytes
            and pool.used_bytes + port_reads * _RESPONSE_BYTES < pool.limits.port_bytes
        )


def estimate_result_bytes(value: object) -> int:
    """Estimate the memory of a decoded result, which can be 100 times its size on the wire."""
    if isinstance(value, (bytes, str)):
        return len(value)
    if isinstance(value, dict):
        return _CONTAINER_BYTES + sum(map(estimate_result_bytes, value.values()))
    if isinstance(value, (list, tuple)):
        return _CONTAINER_BYTES + sum(map(estimate_result_bytes, value))
    return 8
