"""Resource limits of the etcd port.

Each connection and each call has a `ResourceAccount`, to which it charges the memory that it keeps.
All users share one `MemoryPool` of --etcd-memory-max bytes. Unauthenticated connections have a
separate pool, so they cannot take memory from users.

Every user also has a `Budget`, and all unauthenticated connections share another. If the port does
not require authentication, its anonymous callers count as one user. A budget covers:

    resource               at the limit
    event-loop time        the user's tasks wait (scheduler.py)
    requests to the node   the user's requests wait
    connections            the user with the most connections loses one (transport/connection.py)
    watches                new watches are rejected (services/watch_feed.py)
    lease renewals         streams read fewer requests ahead (services/leases.py)
"""

import asyncio
import gc
from collections.abc import Callable
from enum import IntEnum, auto
from functools import partial
from time import monotonic

from dkv import limits
from dkv.etcd.errors import ResponseTooLargeError
from dkv.etcd.node_view import NodeView
from dkv.etcd.scheduler import RunQueue
from dkv.host.heap import trim_heap

# Fractions of a pool's limit. See `MemoryPool`.
_PRESSURE_FRACTION = 1 / 4
_READS_FRACTION = 3 / 4
_EVENTS_FRACTION = 7 / 8
_WRITES_FRACTION = 1 / 32  # As encoded. A running write takes three times as much.
# Eviction sorts all accounts, so it frees a little extra in order to run less often.
_AFTER_EVICTION_FRACTION = 31 / 32
_MAX_FULL_S = 2  # How long open calls may leave no room for watch events.

_MAX_PROTOBUF_BYTES = 2**31 - 1
# Every call is charged a flat size, which includes a request and a response of up to this size.
FLAT_MESSAGE_BYTES = 3 * limits.KIB
_LOGIN_BYTES = 128 * limits.KIB  # A connection that only logs in stays below this.
# If all calls counted, a connection that fills the pool with them would outlast idle connections.
_MAX_PROTECTING_CALLS = 64
_GC_THRESHOLD_BYTES = 128 * limits.MIB
_TRIM_THRESHOLD_BYTES = 32 * limits.MIB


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


class ByteSemaphore:
    """Admits callers in order, while their sizes fit a limit. A larger one is admitted alone."""

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._used_bytes = 0
        self._first_waiter = asyncio.Lock()
        self._released = asyncio.Event()

    async def acquire(self, size: int) -> Callable[[], None]:
        """Wait until `size` bytes are free, and take them. Return a function to release them."""
        async with self._first_waiter:
            while self._used_bytes and self._used_bytes + size > self._limit_bytes:
                self._released.clear()
                await self._released.wait()
        self._used_bytes += size
        return partial(self._release, size)

    def _release(self, size: int) -> None:
        self._used_bytes -= size
        self._released.set()


class MemoryPool:
    """Memory that calls and connections share.

    The size of a response is unknown until its last page has been read. If all calls kept reading,
    they could fill the pool with partial responses, none of which could finish. So, by usage:

        above 1/4   large responses are read one at a time, in order; other large reads wait
        above 3/4   that one read also waits, as long as a large response is being sent
        above 7/8   watches queue no events, and read them from history later
        above all   accounts are evicted, because streams and small requests cannot wait

    Invariants:

    - Reads do not cause evictions. Waiting reads have reserved at most a quarter of the pool
      together, and one response may take at most half.
    - There is no deadlock. Reads wait for `exclusive_reader`, which waits only for responses that
      are being sent. Those wait only for their clients, and `evict_stalled` limits that time.
    - A large write waits for earlier ones before it does anything else, so no read waits for it.
    - Lease renewals, small puts and small reads never wait.

    Attributes:
        limit_bytes: The size of the pool.
        used_bytes: The sum over all accounts.
        evicted_bytes: Memory evicted since the last periodic cleanup.
        accounts: The open accounts, oldest first.
        stalled: Accounts that wait for their client to read; see `ResourceAccount.begin_stall`.
        exclusive_reader: The only account that may reserve memory above the first quarter.
        large_writes: Admits large writes before their requests are received.
    """

    def __init__(self, limit_bytes: int, eviction_reason: str) -> None:
        self.limit_bytes = limit_bytes
        self.used_bytes = 0
        self.evicted_bytes = 0
        self.accounts: dict[ResourceAccount, None] = {}
        self.stalled: dict[ResourceAccount, Callable[[], bool] | None] = {}
        self.exclusive_reader: ResourceAccount | None = None
        self.large_writes = ByteSemaphore(int(limit_bytes * _WRITES_FRACTION))
        self._eviction_reason = eviction_reason
        # Unlike a lock, a semaphore stays `locked` while it is passed to the next waiter.
        self._exclusive_slot = asyncio.Semaphore()
        self._senders: set[ResourceAccount] = set()
        self._response_sent = asyncio.Event()
        self._blocked_since_s: float | None = None  # Set while `exclusive_reader` waits.
        self._last_progress_s = monotonic()  # When there was room, or a response that frees some.

    @property
    def max_response_bytes(self) -> int:
        """The most memory that one response may take."""
        size = int(self.limit_bytes * (_READS_FRACTION - _PRESSURE_FRACTION))
        return min(size, _MAX_PROTOBUF_BYTES)

    def is_under_pressure(self, size: int = 0) -> bool:
        """Return whether memory is short, or would be with `size` more bytes."""
        return self.used_bytes + size > self.limit_bytes * _PRESSURE_FRACTION

    def has_room_for_events(self) -> bool:
        """Return whether watches may queue events."""
        return self.used_bytes < self.limit_bytes * _EVENTS_FRACTION

    def would_wait(self, account: "ResourceAccount", size: int) -> bool:
        """Return whether `reserve` would wait, if called now with the same arguments."""
        if not self._needs_exclusive_slot(account, size):
            return False
        is_taken = account is not self.exclusive_reader and self._exclusive_slot.locked()
        return is_taken or self._must_wait_for_senders(size)

    async def reserve(self, account: "ResourceAccount", size: int) -> None:
        """Wait until a response may grow by `size` bytes, and charge them.

        From then until `begin_sending` or `end_response`, the caller must wait for nothing but the
        node and further reservations.

        Raises:
            ResponseTooLargeError: The response would exceed `max_response_bytes`.
        """
        if account.response_bytes + size > self.max_response_bytes:
            raise ResponseTooLargeError(self.max_response_bytes)
        if self._needs_exclusive_slot(account, size):
            await self._wait_as_exclusive_reader(account, size)
        account.resize_response(account.response_bytes + size)

    def begin_sending(self, account: "ResourceAccount") -> None:
        """Record that a response is complete, so that only its client can delay its release."""
        # Neither waiting for a small response nor evicting its call would make room for a read.
        if account.used_bytes > limits.ETCD_SMALL_RESPONSE_BYTES and not account.is_urgent:
            self._senders.add(account)
        self._release_exclusive_slot(account)

    def end_response(self, account: "ResourceAccount") -> None:
        """Record that a response has been sent or discarded."""
        self._senders.discard(account)
        self._response_sent.set()
        self._release_exclusive_slot(account)

    def evict_excess(self, fraction: float = _AFTER_EVICTION_FRACTION) -> None:
        """Evict accounts until at most this fraction of the pool is in use."""
        now_s = monotonic()
        by_priority = sorted(
            self.accounts, key=lambda account: account.eviction_priority(now_s), reverse=True
        )
        for account in by_priority:
            if self.used_bytes <= self.limit_bytes * fraction:
                break
            if account.used_bytes:
                account.evict(self._eviction_reason)

    def evict_stalled(self, now_s: float) -> None:
        """Evict the accounts whose client reads too slowly. `now_s` is monotonic."""
        stall_s = limits.ETCD_STALL_S
        for account, is_exempt in list(self.stalled.items()):
            if account.waited_s(now_s) > stall_s and not (is_exempt and is_exempt()):
                account.evict(f"the client has not read any responses for {stall_s:g}s")
        # A client that reads a little now and then never stalls, but must not block all others.
        blocked_s = now_s - (self._blocked_since_s or now_s)
        if blocked_s > limits.ETCD_MAX_MEMORY_WAIT_S and self._senders:
            max(self._senders, key=lambda account: account.used_bytes).evict(self._eviction_reason)

    def make_room_for_events(self, now_s: float) -> None:
        """Evict accounts if watches wait for memory that open calls and their requests hold.

        Unlike a response, those may never finish, or be replaced by others at once.
        """
        responders = {*self._senders, self.exclusive_reader}
        response_bytes = sum(account.used_bytes for account in responders if account)
        if self.has_room_for_events() or response_bytes > self.used_bytes / 2:
            self._last_progress_s = now_s
        elif now_s - self._last_progress_s > _MAX_FULL_S:
            self.evict_excess(_READS_FRACTION)

    async def _wait_as_exclusive_reader(self, account: "ResourceAccount", size: int) -> None:
        if account is not self.exclusive_reader:
            await self._exclusive_slot.acquire()
            self.exclusive_reader = account
        self._blocked_since_s = monotonic()
        while self._must_wait_for_senders(size) and not account.is_closed:
            self._response_sent.clear()
            await self._response_sent.wait()
        if account.is_closed:  # Evicted while it waited, but not cancelled yet.
            self._release_exclusive_slot(account)
        else:
            self._blocked_since_s = None

    def _needs_exclusive_slot(self, account: "ResourceAccount", size: int) -> bool:
        is_large = account.response_bytes + size > limits.ETCD_SMALL_RESPONSE_BYTES
        return is_large and self.is_under_pressure(size)

    def _must_wait_for_senders(self, size: int) -> bool:
        return bool(self._senders) and self.used_bytes + size > self.limit_bytes * _READS_FRACTION

    def _release_exclusive_slot(self, account: "ResourceAccount") -> None:
        if account is self.exclusive_reader:
            self.exclusive_reader = None
            self._blocked_since_s = None
            self._exclusive_slot.release()


class Budgets:
    """All budgets of the port. `clean_up_forever` must run as a background task.

    Args:
        node: Has the port's settings. None selects the default memory limit.

    Attributes:
        memory: The pool of all users.
        unauthenticated: The budget of unauthenticated connections.
    """

    def __init__(self, node: NodeView | None = None) -> None:
        self.memory = MemoryPool(
            node.settings.memory_bytes if node else limits.ETCD_DEFAULT_MEMORY_BYTES,
            "pending requests and responses need more memory than --etcd-memory-max allows",
        )
        unauthenticated_memory = MemoryPool(
            limits.ETCD_MAX_UNAUTHENTICATED_BYTES,
            "unauthenticated clients exceeded their memory limit",
        )
        self.unauthenticated = Budget(unauthenticated_memory, None)
        self._users: dict[str, Budget] = {}

    def for_user(self, user: str) -> "Budget":
        """Return a user's budget. The empty name stands for all anonymous callers."""
        if user not in self._users:
            self._users[user] = Budget(self.memory, user)
        return self._users[user]

    async def clean_up_forever(self) -> None:
        """Evict stalled accounts, and free the garbage that finished calls leave behind."""
        memory = self.memory
        pools = (memory, self.unauthenticated.memory)
        dropped_bytes = 0
        next_collection_s = 0.0
        while True:
            previous_bytes = memory.used_bytes
            await asyncio.sleep(1)
            dropped_bytes += max(previous_bytes - memory.used_bytes, 0)
            for pool in pools:
                dropped_bytes += pool.evicted_bytes
                pool.evicted_bytes = 0
                pool.evict_stalled(monotonic())
            memory.make_room_for_events(monotonic())
            # Cancelled tasks leave reference cycles, which keep their responses in memory although
            # no account counts them any more. Python triggers collections by object count, not by
            # size, so a lot of such memory could pile up. Force a collection instead.
            if dropped_bytes > _GC_THRESHOLD_BYTES and monotonic() > next_collection_s:
                dropped_bytes = 0
                start_s = monotonic()
                gc.collect()
                # A collection pauses all users, so limit collections to a tenth of the time.
                next_collection_s = start_s + 10 * (monotonic() - start_s)
            # Python allocates small objects outside the malloc heap, so they cannot reuse the
            # memory that large objects have freed. Return that memory to the operating system.
            if max(previous_bytes, memory.used_bytes) > _TRIM_THRESHOLD_BYTES:
                trim_heap()


class Budget:
    """The resources that one user consumes.

    Attributes:
        memory: The pool that the user's accounts charge.
        user: The user's name, or None for the budget of unauthenticated connections.
        limiters: Limit the user's requests that are in flight at the node.
        watches: The number of watches, weighted by key length (`watch_feed.watch_weight`).
        running_renewals: The number of unfinished tasks that renew the user's leases.
    """

    def __init__(self, memory: MemoryPool, user: str | None) -> None:
        self.memory = memory
        self.user = user
        self.is_authenticated = user is not None
        # The user's tasks wait here for event-loop time, and so do connections with unparsed input,
        # which the queue calls sources. All unauthenticated connections share one queue. It prefers
        # new connections, so that a client can log in while others flood the port.
        self.run_queue = RunQueue(prefers_new_sources=not self.is_authenticated)
        self.limiters = {
            kind: asyncio.Semaphore(size if self.is_authenticated else max(size // 16, 1))
            for kind, size in _MAX_IN_FLIGHT.items()
        }
        self.watches = 0
        self.running_renewals = 0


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
        budget.memory.accounts[self] = None

    def charge(self, size: int) -> None:
        """Add `size` bytes, which may be negative. May evict any account, including this one."""
        if self.is_closed:
            return
        memory = self.budget.memory
        self.used_bytes += size
        memory.used_bytes += size
        if size > 0 and memory.used_bytes > memory.limit_bytes:
            memory.evict_excess()

    def resize_response(self, size: int) -> None:
        """Set the bytes that are held for the next response."""
        change = size - self.response_bytes
        self.response_bytes = size
        self.charge(change)

    def end_response(self) -> None:
        """Release a response that has been sent or discarded."""
        self.resize_response(0)
        self.budget.memory.end_response(self)

    def move_to(self, budget: Budget) -> None:
        """Transfer the account's current and future charges to another budget."""
        if budget is self.budget or self.is_closed:
            return
        size = self.used_bytes
        self.charge(-size)
        if self in self.budget.memory.stalled:
            budget.memory.stalled[self] = self.budget.memory.stalled.pop(self)
        del self.budget.memory.accounts[self]
        self.budget = budget
        self.run_queue = budget.run_queue
        budget.memory.accounts[self] = None
        self.charge(size)

    def begin_stall(self, is_exempt: Callable[[], bool] | None = None) -> None:
        """Start or restart the timeout within which the client must read.

        Args:
            is_exempt: Called after the timeout. Returns True if the client is not the cause.
        """
        if not self.is_closed:
            self.waiting_since_s = monotonic()
            self.budget.memory.stalled[self] = is_exempt

    def end_stall(self) -> None:
        """Cancel the timeout of `begin_stall`."""
        self.waiting_since_s = 0
        self.budget.memory.stalled.pop(self, None)

    def waited_s(self, now_s: float) -> float:
        """Return how long the account has been waiting for its client."""
        return now_s - self.waiting_since_s if self.waiting_since_s else 0

    def eviction_priority(self, now_s: float) -> tuple[bool, float]:
        """Return a sort key. The highest is evicted first, and of equal ones the oldest."""
        if not self.budget.is_authenticated:
            # If the largest always went first, an attacker could fill the pool with tiny
            # connections. Every real login would then be the largest account, and be evicted.
            return self.used_bytes > _LOGIN_BYTES, 0
        waited_s = self.waited_s(now_s)
        is_protected = self.is_urgent and waited_s < 1
        # Prefer large accounts whose client is slow, and whose eviction aborts few calls.
        calls = min(self.calls, _MAX_PROTECTING_CALLS)
        return not is_protected, self.used_bytes * (1 + 10 * waited_s) / (1 + calls)

    def evict(self, reason: str) -> None:
        """Close the account, and abort its connection or call."""
        on_evict = self._on_evict
        self.budget.memory.evicted_bytes += self.used_bytes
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
            self.budget.memory.end_response(self)
            self.is_closed = True
            self._on_evict = None
            del self.budget.memory.accounts[self]
