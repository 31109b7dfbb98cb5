"""Distributed locks and leader elections with fencing tokens.

`permit.py` has the rules of ownership, and `lock_permit.py` the algorithm.
"""

import math
from collections import deque
from collections.abc import AsyncIterator, Callable

from dkv._compat import timers
from dkv._errors import Code, DkvError, Invalid, LeaseLost, Unavailable, Uncertain
from dkv._protocol.results import Item
from dkv.client._engine import calls
from dkv.client._engine.calls import Key, as_bytes
from dkv.client._locks.contenders import sort_contenders
from dkv.client._locks.guard import async_guard
from dkv.client._locks.lease import LockSpec
from dkv.client._locks.lock_permit import AsyncLeaderPermit, LockPermit
from dkv.client._locks.permit import AsyncBaseLock, AsyncPermit, wait_seconds
from dkv.client._locks.queue import LockQueue
from dkv.client._results import Event
from dkv.client._tracing import trace_acquisition
from dkv.client._watch import RETRY_DELAY_S, AsyncWatch

# How long requests may continue after the lock's timeout. Even a very short timeout thus acquires a
# free lock, also during a failover.
_REQUEST_GRACE_S = 2.0
_OUTAGE_ERRORS: tuple[type[DkvError], ...] = LeaseLost, Uncertain, Unavailable


class _Acquirer:
    """Joins the queue of a lock or election, and does so again after each failure."""

    def __init__(self, spec: LockSpec) -> None:
        calls.ttl_ms(spec.ttl)  # Raises if the TTL is invalid.
        if not spec.name:
            raise Invalid(Code.BAD_REQUEST, "the name of a lock or election must not be empty")
        self._spec = spec
        self._has_reached_cluster = False
        self._retry_log = spec.driver.create_retry_log(f"acquire {spec.description}")

    async def acquire[PermitT: LockPermit](
        self, kind: type[PermitT], value: Key, seconds: float
    ) -> PermitT | None:
        """Return a new permit whose key has this value, or None after `seconds`."""
        spec = self._spec
        clock = spec.driver.clock
        value = as_bytes(value)
        deadline = clock() + seconds
        # A single try has no time limit of its own, and leaves it to the client's timeout.
        request_deadline = deadline + _REQUEST_GRACE_S if seconds else math.inf
        if not seconds and not await LockQueue(spec.kv, spec.name).is_empty():
            return None
        # Raise `Unavailable` only if the endpoints may be wrong. Retry through later outages,
        # including an outage that has just cost the caller its previous permit.
        transient_errors = _OUTAGE_ERRORS if self._has_reached_cluster else (LeaseLost, Uncertain)
        while True:
            permit = kind(spec, request_deadline, self._retry_log)
            try:
                is_acquired = await permit._acquire(value, deadline)
            except transient_errors as error:
                self._retry_log.record_failure(error)
            else:
                self._has_reached_cluster = True
                return permit if is_acquired else None
            if clock() >= deadline:
                return None
            transient_errors = _OUTAGE_ERRORS
            await timers.sleep(RETRY_DELAY_S)


class AsyncLock(AsyncBaseLock):
    """The asynchronous version of `Lock`, returned by `AsyncClient.lock`."""

    def __init__(
        self,
        spec: LockSpec,
        timeout: float | None,
        value: Key | None,
        on_lost: Callable[[AsyncPermit], object] | None,
    ) -> None:
        super().__init__(spec.description, timeout, on_lost)
        self._spec = spec
        self._acquirer = _Acquirer(spec)
        self._value = None if value is None else as_bytes(value)

    async def _acquire(self, seconds: float) -> AsyncPermit | None:
        # The default is computed now, because the process may have forked since `__init__`.
        value = self._spec.driver.describe_holder() if self._value is None else self._value
        acquisition = self._acquirer.acquire(LockPermit, value, seconds)
        return await trace_acquisition("lock", self._spec.name, acquisition)

    async def locked(self, *, timeout: float | None = None) -> bool:
        """Ask the cluster whether anyone holds the lock.

        Args:
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Returns:
            Whether the lock has a holder, in this process or any other.
        """
        return not await LockQueue(self._spec.kv, self._spec.name, timeout).is_empty()

    async def holder(self, *, timeout: float | None = None) -> Item | None:
        """Ask the cluster who holds the lock.

        Args:
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Returns:
            The holder's item, or None if the lock is free. Its `text` describes the holder, and
            its `create_revision` is the fencing token.
        """
        return await LockQueue(self._spec.kv, self._spec.name, timeout).first()


class AsyncElection:
    """The asynchronous version of `Election`, returned by `AsyncClient.election`."""

    def __init__(
        self, spec: LockSpec, on_lost: Callable[[AsyncLeaderPermit], object] | None
    ) -> None:
        calls.check_on_lost(on_lost)
        self._spec = spec
        self._acquirer = _Acquirer(spec)
        self._on_lost = on_lost

    async def campaign(self, value: Key, timeout: float | None = None) -> AsyncLeaderPermit | None:
        """Wait until this candidate is the leader.

        Args:
            value: The value to publish as the leader, such as an address.
            timeout: Seconds to wait. None waits forever, and 0 tries once.

        Returns:
            The permit, which the caller must release, or None if the timeout expired.

        Raises:
            Unavailable: No node responded to the first attempt, and this object has never reached
                the cluster. In all other outages the method keeps waiting.
            Invalid: `timeout` is negative.
        """
        acquisition = self._acquirer.acquire(AsyncLeaderPermit, value, wait_seconds(timeout))
        permit = await trace_acquisition("campaign", self._spec.name, acquisition)
        if permit is not None:
            permit._hand_out(self._on_lost)
        return permit

    @async_guard
    async def lead(self, value: Key) -> AsyncIterator[AsyncLeaderPermit]:
        """Return a context manager that calls `campaign` on entry and resigns on exit.

        Unlike with a lock, leaving the block raises nothing if the leadership was lost, because
        that is how a leader's work normally stops. Call `check` in the block if you need an error.

        Args:
            value: The value to publish as the leader.

        Yields:
            The permit.

        Raises:
            TypeError: The result decorates a generator function whose body it cannot protect.
        """
        permit = await self.campaign(value)
        assert permit is not None
        try:
            yield permit
        finally:
            await permit.release()

    async def leader(self, *, timeout: float | None = None) -> Item | None:
        """Look up the current leader.

        Args:
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Returns:
            The leader's item, or None if there is no leader. Its `value` is the published value,
            and its `create_revision` is the fencing token.
        """
        return await LockQueue(self._spec.kv, self._spec.name, timeout).first()

    def observe(self) -> AsyncIterator[Item | None]:
        """Follow changes of the leader and of its value.

        Returns:
            An iterator over the result of `leader`, first immediately and then after each change.
            It continues after a cancelled wait, until you call its `aclose`.
        """
        return self._observe()

    def _observe(self) -> AsyncLeaderChanges:
        return AsyncLeaderChanges(self._spec)


class AsyncLeaderChanges(AsyncIterator[Item | None]):
    """The result of `observe`. Unlike a generator, it is not finished by a cancellation.

    Attributes:
        pending: The leaders that the application has not seen yet.
    """

    def __init__(self, spec: LockSpec) -> None:
        self.pending: deque[Item | None] = deque()
        self._name = spec.name
        self._watch = AsyncWatch(
            spec.kv, spec.polls, prefix=spec.name + b"/", initial=True, progress=True
        )
        self._items: dict[bytes, Item] = {}
        self._last_head: list[Item] | None = None

    async def __anext__(self) -> Item | None:
        if not await self.wait():
            raise StopAsyncIteration
        return self.pending.popleft()

    async def aclose(self) -> None:
        """Stop the iteration."""
        await self._watch.close()
        self.pending.clear()

    async def wait(self) -> bool:
        """Return True once a leader is `pending`, or False if the iterator is closed."""
        while not self.pending and (event := await self._watch.next()):
            self._apply(event)
        return bool(self.pending)

    def _apply(self, event: Event) -> None:
        if event.kind == "reset":
            self._items.clear()
        elif event.kind == "put":
            self._items[event.key] = Item(
                key=event.key,
                value=event.value,
                mod_revision=event.mod_revision,
                create_revision=event.create_revision,
                version=event.version,
                author=event.author,
                timestamp_ms=event.timestamp_ms,
                lease=event.lease,
            )
        elif event.kind == "delete":
            del self._items[event.key]
        if not event.last:  # The revision, or the initial listing, is still incomplete.
            return
        head = sort_contenders(self._name, self._items.values())[:1]
        if head != self._last_head:
            self._last_head = head
            self.pending.append(head[0] if head else None)
