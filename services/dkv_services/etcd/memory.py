"""The etcd port's memory limit.

Connections, requests and calls each charge what they keep to a `MemoryAccount`. `MemoryPool`
implements the rule that is stated in docs/decisions/etcd-port.md, "One rule for memory".
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from time import monotonic
from weakref import WeakValueDictionary

from dkv._limits import KIB
from dkv_services.etcd.errors import ResponseTooLargeError
from dkv_services.etcd.limits import (
    ETCD_FAST_BYTES_PER_S,
    ETCD_MAX_LAG_S,
    ETCD_SMALL_MESSAGE_BYTES,
    ETCD_TRANSFER_S,
)
from dkv_services.etcd.logging_config import throttled_logger

# Fractions of a pool's limit. See `MemoryPool`.
_PRESSURE_FRACTION = 1 / 4
_READS_FRACTION = 3 / 4
_EVENTS_FRACTION = 7 / 8
_SLOW_FRACTION = 1 / 8
_PROXY_FRACTION = 1 / 8
_WRITES_FRACTION = 1 / 32  # As received.
# Eviction sorts accounts, so it frees a little extra in order to run less often.
_AFTER_EVICTION_FRACTION = 31 / 32

# A running request is in memory as a protobuf message, as Python values, and encoded for the node.
REQUEST_COPIES = 3
_RECHECK_S = 0.25  # No event tells a waiting call that a client has become slow.
_LONG_WAIT_S = 5
_NEEDS_MEMORY = "earlier responses use the memory; if this is frequent, raise --etcd-memory-max"
_NEEDS_COMMITS = "earlier ones are still being committed; send fewer at once"
_MAX_PROTOBUF_BYTES = 2**31 - 1
_LOGIN_BYTES = 128 * KIB  # A connection that only logs in stays below this.
# If all calls counted, a connection that fills the pool with them would outlast idle connections.
_MAX_PROTECTING_CALLS = 64


class MemoryAccount:
    """The memory of one connection, request or call, and the pace at which its client releases it.

    A client is expected to send or read as much as the account holds in ETCD_TRANSFER_S. Its *lag*
    is how far it has fallen behind that pace. Only the time spent waiting for it counts.

    Args:
        pool: The pool to charge.
        on_evict: Called with the reason for an eviction. Must free what the account held.
        client: The account of a call's connection. Calls of different connections take turns.

    Attributes:
        calls: For a connection, the number of running calls that its eviction would abort.
        response_bytes: The part of `used_bytes` that belongs to the next response.
        transferred_bytes: How much of the current message the client has sent or read.
        is_request: Whether it holds a request that has not started, and can still be refused.
        is_urgent: Whether the account is scheduled first and evicted last, as lease renewals are.
    """

    __slots__ = (
        "_lag_s",
        "_on_evict",
        "calls",
        "client",
        "is_closed",
        "is_request",
        "is_urgent",
        "pool",
        "response_bytes",
        "transferred_bytes",
        "used_bytes",
    )

    def __init__(
        self,
        pool: MemoryPool,
        on_evict: Callable[[str], None] | None = None,
        client: object = None,
    ) -> None:
        self.pool = pool
        self.client = client
        self.used_bytes = 0
        self.calls = 0
        self.response_bytes = 0
        self.transferred_bytes = 0
        self.is_request = False
        self.is_urgent = False
        self.is_closed = False
        self._lag_s = 0.0  # Excludes the current wait.
        self._on_evict = on_evict
        pool.accounts[self] = None

    def charge(self, size: int) -> None:
        """Add `size` bytes, which may be negative. May evict any account, including this one."""
        if self.is_closed:
            return
        pool = self.pool
        self.used_bytes += size
        pool.used_bytes += size
        if size > 0 and pool.used_bytes > pool.limit_bytes:
            pool.enforce_limit()

    def resize_response(self, size: int) -> None:
        """Set the bytes that are held for the next response."""
        change = size - self.response_bytes
        self.response_bytes = size
        self.charge(change)

    def end_response(self) -> None:
        """Release a response that has been sent or discarded."""
        self.resize_response(0)
        self.transferred_bytes = 0
        self.pool.end_response(self)

    def move_to_pool(self, pool: MemoryPool) -> None:
        """Transfer the account's current and future charges to another pool."""
        if pool is self.pool or self.is_closed:
            return
        size = self.used_bytes
        self.charge(-size)
        if self in self.pool.client_waits:
            pool.client_waits[self] = self.pool.client_waits.pop(self)
        del self.pool.accounts[self]
        self.pool = pool
        pool.accounts[self] = None
        self.charge(size)

    def begin_client_wait(self) -> None:
        """Record that nothing can proceed until the client sends or reads more."""
        if not self.is_closed:
            self.pool.client_waits[self] = self.pool.clock()

    def end_client_wait(self) -> None:
        """Undo `begin_client_wait`."""
        if self in self.pool.client_waits:
            self._lag_s = self.lag_s()
            del self.pool.client_waits[self]

    def record_transfer(self, size: int) -> None:
        """Record that the client has sent or read `size` bytes."""
        self.transferred_bytes += size
        if self._lag_s or self in self.pool.client_waits:
            bytes_per_s = min(max(self.used_bytes, 1) / ETCD_TRANSFER_S, ETCD_FAST_BYTES_PER_S)
            self._catch_up(size / bytes_per_s)

    def record_shared_transfer(self, size: int) -> None:
        """Record that the client has read `size` bytes of other calls, for which this one waits."""
        self._catch_up(size / ETCD_FAST_BYTES_PER_S)

    def _catch_up(self, duration_s: float) -> None:
        # The cap lets a client recover quickly from a long pause.
        self._lag_s = max(min(self.lag_s(), 2 * ETCD_MAX_LAG_S) - duration_s, 0)
        if self in self.pool.client_waits:
            self.begin_client_wait()

    def silence_s(self) -> float:
        """Return how long the port has been waiting for the client without any progress."""
        since_s = self.pool.client_waits.get(self)
        return 0 if since_s is None else self.pool.clock() - since_s

    def lag_s(self) -> float:
        """Return how far the client is behind the expected pace."""
        return self._lag_s + self.silence_s()

    def is_slow(self) -> bool:
        """Return whether the client is so far behind that others should not wait for it."""
        return self.lag_s() > ETCD_MAX_LAG_S

    def evict(self, reason: str) -> None:
        """Close the account, and abort its connection, request or call."""
        on_evict = self._on_evict
        self.pool.evicted_bytes += self.used_bytes
        self.close()
        # The account's tasks must free their memory before other queued tasks allocate more.
        self.is_urgent = True
        if on_evict is not None:
            on_evict(reason)

    def close(self) -> None:
        """Release all charges, and ignore later ones."""
        pool = self.pool
        pool.end_response(self)  # An evicted call may have got a turn before it was cancelled.
        if not self.is_closed:
            self.is_closed = True
            pool.used_bytes -= self.used_bytes
            self.used_bytes = 0
            self._on_evict = None
            del pool.accounts[self]
            pool.client_waits.pop(self, None)


class _Turn:
    """A lock for which connections take turns, so that one with many calls delays others little.

    Attributes:
        holder: The account whose turn it is, or None.
    """

    def __init__(self) -> None:
        self.holder: MemoryAccount | None = None
        self._lock = asyncio.Lock()
        self._waiter_count = 0
        self._client_locks = WeakValueDictionary[object, asyncio.Lock]()

    def would_wait(self, account: MemoryAccount) -> bool:
        return self.holder is not account and bool(self.holder or self._waiter_count)

    async def acquire(self, account: MemoryAccount) -> None:
        self._waiter_count += 1
        try:
            async with self._client_locks.setdefault(account.client, asyncio.Lock()):
                await self._lock.acquire()
        finally:
            self._waiter_count -= 1
        self.holder = account

    def release(self, account: MemoryAccount) -> None:
        if self.holder is account:
            self.holder = None
            self._lock.release()


class MemoryPool:
    """Memory that all users share.

    Input is charged as it arrives, and never waits. Large work waits for its turn:

        reads    above 1/4 of the limit, one response is read at a time; above 3/4, it waits too
        events   above 7/8, one watch stream is served at a time, and it waits
        writes   start while the running ones take at most 1/32, and wait if they would not fit

    The size of a response is unknown until its last page has been read. If all calls kept reading,
    they could fill the pool with partial responses, none of which could finish. Here, waiting reads
    hold at most a quarter together, and one response may take half.

    Work waits for room only while earlier responses are being sent to clients that keep pace. Then
    it proceeds, and the limit decides. Writes also wait for running writes, which wait for the node
    or for their turn to read. So there is no deadlock, and later work cannot prolong a wait.

    Args:
        limit_bytes: The size of the pool.
        clock: Returns the event loop's time in seconds.

    Attributes:
        used_bytes: The sum over all accounts.
        evicted_bytes: Memory evicted since the last periodic cleanup.
        accounts: The open accounts, oldest first.
        client_waits: The accounts that wait for their client, and when each last saw progress.
    """

    _FULL = "requests, responses and open streams need more memory than --etcd-memory-max allows"
    _SLOW = (
        "the client is too slow, and other calls need its memory; "
        "if many readers share a slow link, raise --etcd-memory-max"
    )

    def __init__(self, limit_bytes: int, clock: Callable[[], float] = monotonic) -> None:
        self.limit_bytes = limit_bytes
        self.clock = clock
        self.used_bytes = 0
        self.evicted_bytes = 0
        self.accounts: dict[MemoryAccount, None] = {}
        self.client_waits: dict[MemoryAccount, float] = {}
        self._read_turn = _Turn()
        self._event_turn = _Turn()
        self._write_turn = _Turn()
        self._senders: dict[MemoryAccount, float] = {}  # When each began to send.
        self._read_turn_since_s = 0.0
        self._response_sent = asyncio.Event()
        self._running_writes: dict[MemoryAccount, int] = {}  # The size of each request.
        self._write_done = asyncio.Event()

    # -- Waiting for room ------------------------------------------------------------------------
    @property
    def max_response_bytes(self) -> int:
        """The most memory that one response may take."""
        size = int(self.limit_bytes * (_READS_FRACTION - _PRESSURE_FRACTION))
        return min(size, _MAX_PROTOBUF_BYTES)

    @property
    def exclusive_reader(self) -> MemoryAccount | None:
        """The call for which all other large reads wait."""
        return self._read_turn.holder

    def is_under_pressure(self, size: int = 0) -> bool:
        """Return whether memory is short, or would be with `size` more bytes."""
        return not self._fits(size, _PRESSURE_FRACTION)

    def would_wait(self, account: MemoryAccount, size: int) -> bool:
        """Return whether `reserve` may wait, if called now with the same arguments."""
        if not self._needs_read_turn(account, size):
            return False
        is_short = self._must_wait(size, _READS_FRACTION, self.clock())
        return is_short or self._read_turn.would_wait(account)

    async def reserve(self, account: MemoryAccount, size: int) -> None:
        """Wait until a response may grow by `size` bytes, and charge them.

        From then until `begin_sending` or `end_response`, the caller must wait for nothing but the
        node and further reservations.

        Raises:
            ResponseTooLargeError: The response would exceed `max_response_bytes`.
        """
        if account.response_bytes + size > self.max_response_bytes:
            raise ResponseTooLargeError(self.max_response_bytes)
        if self._needs_read_turn(account, size):
            with _explain_long_wait("a large read", _NEEDS_MEMORY):
                if account is not self.exclusive_reader:
                    await self._read_turn.acquire(account)
                    self._read_turn_since_s = self.clock()
                await self._wait_for_room(account, size, _READS_FRACTION, self._read_turn_since_s)
                # Watches keep sending meanwhile, until they have to wait as well.
                await self._wait_for_room(account, size, _EVENTS_FRACTION, self.clock())
        account.resize_response(account.response_bytes + size)

    def has_room_for_events(self, account: MemoryAccount) -> bool:
        """Return whether a watch stream may queue events."""
        return self._fits(0, _EVENTS_FRACTION) or self._event_turn.holder is account

    @asynccontextmanager
    async def room_for_events(self, account: MemoryAccount) -> AsyncIterator[None]:
        """Wait until a watch stream may queue events. The block must wait only for the node."""
        try:
            if not self.has_room_for_events(account):
                with _explain_long_wait("a watch", _NEEDS_MEMORY):
                    await self._event_turn.acquire(account)
                    await self._wait_for_room(account, 0, _EVENTS_FRACTION, self.clock())
            yield
        finally:
            self._event_turn.release(account)

    async def start_write(self, account: MemoryAccount, size: int) -> None:
        """Wait until a call may decode and run a write of `size` bytes, which has arrived."""
        running = self._running_writes
        with _explain_long_wait("a large write", _NEEDS_COMMITS):
            await self._write_turn.acquire(account)
            try:
                while running and sum(running.values(), size) > self.limit_bytes * _WRITES_FRACTION:
                    self._write_done.clear()
                    await self._write_done.wait()
                await self._wait_for_room(account, (REQUEST_COPIES - 1) * size, 1, self.clock())
            finally:
                self._write_turn.release(account)
        running[account] = size

    def begin_sending(self, account: MemoryAccount) -> None:
        """Record that a response is complete, so that only its client can delay its release."""
        # Waiting for a small response would make no room.
        if account.used_bytes > ETCD_SMALL_MESSAGE_BYTES and not account.is_urgent:
            self._senders[account] = self.clock()
        self._end_turns(account)

    def end_response(self, account: MemoryAccount) -> None:
        """Record that a response has been sent or discarded."""
        if account in self._senders:
            del self._senders[account]
            self._response_sent.set()
        self._end_turns(account)

    def _end_turns(self, account: MemoryAccount) -> None:
        self._read_turn.release(account)
        if self._running_writes.pop(account, 0):
            self._write_done.set()

    def _fits(self, size: int, fraction: float) -> bool:
        return self.used_bytes + size <= self.limit_bytes * fraction

    def _needs_read_turn(self, account: MemoryAccount, size: int) -> bool:
        is_large = account.response_bytes + size > ETCD_SMALL_MESSAGE_BYTES
        return is_large and self.is_under_pressure(size)

    def _must_wait(self, size: int, fraction: float, since_s: float) -> bool:
        """Return whether memory is short, and a response from before `since_s` will free some."""
        return not self._fits(size, fraction) and any(
            start_s <= since_s and not sender.is_slow() for sender, start_s in self._senders.items()
        )

    async def _wait_for_room(
        self, account: MemoryAccount, size: int, fraction: float, since_s: float
    ) -> None:
        while not (account.is_closed or self._fits(size, fraction)):
            self._evict_slow(size, fraction)
            if not self._must_wait(size, fraction, since_s):
                return
            self._response_sent.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(_RECHECK_S):
                    await self._response_sent.wait()

    # -- Making room -----------------------------------------------------------------------------
    def enforce_limit(self) -> None:
        """Evict slow clients, then the newest large requests, and then whatever holds the most."""
        self._evict_excess(self._slow_accounts(), self._SLOW)
        requests = [
            account
            for account in self.accounts
            if account.is_request and account.used_bytes > ETCD_SMALL_MESSAGE_BYTES
        ]
        # The oldest is spared, or open streams could leave so little room that none ever arrives.
        self._evict_excess(requests[:0:-1], self._FULL)
        if not self._fits(0, _AFTER_EVICTION_FRACTION):
            self._evict_excess(self._rank(self.accounts), self._FULL)

    def _evict_excess(self, accounts: list[MemoryAccount], reason: str) -> None:
        for account in accounts:
            if self._fits(0, _AFTER_EVICTION_FRACTION):
                break
            if account.used_bytes:
                account.evict(reason)

    def _evict_slow(self, size: int, fraction: float) -> None:
        """Evict slow clients until `size` more bytes fit, or they hold only their share."""
        slow = self._slow_accounts()
        slow_bytes = sum(account.used_bytes for account in slow)
        for account in slow:
            if self._fits(size, fraction) or slow_bytes <= self.limit_bytes * _SLOW_FRACTION:
                break
            slow_bytes -= account.used_bytes
            account.evict(self._SLOW)

    def _slow_accounts(self) -> list[MemoryAccount]:
        return self._rank(filter(MemoryAccount.is_slow, self.client_waits))

    def _rank(self, accounts: Iterable[MemoryAccount]) -> list[MemoryAccount]:
        """Return accounts in the order of their eviction. Of equal ones, the first comes first."""
        return sorted(accounts, key=self._eviction_priority, reverse=True)

    def _eviction_priority(self, account: MemoryAccount) -> tuple[bool, float]:
        """Prefer large accounts whose client is silent, and whose eviction aborts few calls."""
        silence_s = account.silence_s()
        is_protected = account.is_urgent and silence_s < 1
        # Of equally slow clients, spare those that have come furthest, so that some finish.
        size = account.used_bytes - min(account.transferred_bytes, account.used_bytes) / 2
        calls = min(account.calls, _MAX_PROTECTING_CALLS)
        return not is_protected, size * max(silence_s, 1) / (1 + calls)


class UnauthenticatedPool(MemoryPool):
    """The memory of unauthenticated connections and calls. The oldest are evicted first."""

    _FULL = _SLOW = "unauthenticated clients exceeded their memory limit"

    def _rank(self, accounts: Iterable[MemoryAccount]) -> list[MemoryAccount]:
        """Put the connections that hold more than a login needs first, and their calls."""
        # If the largest always went first, an attacker could fill the pool with tiny connections.
        # Every real login would then be the largest account, and be evicted.
        accounts = list(accounts)
        totals = Counter[object]()
        for account in accounts:
            totals[account.client or account] += account.used_bytes

        def is_modest(account: MemoryAccount) -> bool:
            client = account.client or account
            # A user's connection may be a proxy's, which carries the logins of many clients.
            share = _LOGIN_BYTES if client in self.accounts else self.limit_bytes * _PROXY_FRACTION
            return totals[client] <= share

        return sorted(accounts, key=is_modest)


@contextmanager
def _explain_long_wait(waiter: str, cause: str) -> Iterator[None]:
    message = f"{waiter} has waited for {_LONG_WAIT_S}s, because {cause}"
    timer = asyncio.get_running_loop().call_later(_LONG_WAIT_S, throttled_logger.warning, message)
    try:
        yield
    finally:
        timer.cancel()
