"""Distributed locks and leader elections with fencing tokens.

Each contender puts a key with its own lease under the lock's prefix (`lock_contenders.py`). The
oldest key holds the lock, and its creation revision is the fencing token. Each waiter watches only
its predecessor's key, so a release wakes a single client (Hunt et al., "ZooKeeper", §2.4).

A key leaves this queue when it is deleted, or overwritten without its lease. A later put could
attach the lease again, but another client may have acquired the lock in between. Each contender
therefore keeps a `QueuePosition`, which records up to which version its key is confirmed to have
stayed in the queue. The position also serves as a transaction condition that the key has never
left.
"""

import asyncio
import math
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any

from dkv.client.engine import calls
from dkv.client.engine.calls import Key, as_bytes, as_seconds
from dkv.client.lease import AsyncLease, HeldLeases
from dkv.client.lock_contenders import QueuePosition, contender_key, sort_contenders
from dkv.client.lock_queue import LockQueue
from dkv.client.loop_client import LoopClient
from dkv.client.tracing import trace_acquisition
from dkv.client.txn import Compare, Do, If, Outcome
from dkv.client.watch import RETRY_DELAY_S, AsyncWatch, SharedPolls, start_task
from dkv.errors import (
    Code,
    Compacted,
    Invalid,
    LeaseLost,
    LockTimeout,
    RequestError,
    Unavailable,
    Uncertain,
)
from dkv.host.text import quote_key
from dkv.protocol.results import Item

# How long a failed attempt waits for its lease to be revoked.
_REVOKE_TIMEOUT_S = 1.0
# How long requests may continue after the lock's timeout. Even a very short timeout thus acquires a
# free lock, also during a failover.
_REQUEST_GRACE_S = 2.0
# A waiter reads the queue again at least this often.
_QUEUE_REFRESH_S = 600.0
# How long the request that starts a waiter's watch waits for an event. Most waiters then need no
# second request.
_FIRST_POLL_WAIT_MS = 2_000
# A holder starts to watch its own key after this delay, so briefly held locks need no watch.
_OWN_KEY_WATCH_DELAY_S = 0.25
_OUTAGE_ERRORS: tuple[type[Exception], ...] = LeaseLost, Uncertain, Unavailable
_OUT_OF_QUEUE = "the lock's key was deleted or detached from the lease"
_GONE_AT_RELEASE = "its key was deleted or overwritten, or its lease was revoked"
_NOT_FIRST = (
    "an earlier holder or waiter has regained the lock, probably because the cluster was restored "
    "from a backup"
)


class _Contender:
    """The common implementation of locks and elections."""

    # What the holder has, for log messages.
    _holding = "lock"

    def __init__(
        self,
        kv: LoopClient,
        leases: HeldLeases,
        polls: SharedPolls,
        name: Key,
        ttl: float,
        on_lost: Callable[[Any], object] | None,
    ) -> None:
        calls.ttl_ms(ttl)  # Raises if the TTL is invalid.
        calls.check_on_lost(on_lost)
        if not name:
            raise Invalid(Code.BAD_REQUEST, "the name of a lock or election must not be empty")
        self.lost = asyncio.Event()
        self._kv = kv
        self._name = as_bytes(name)
        self._ttl = ttl
        self._on_lost = on_lost
        self._leases = leases
        # The long polls that the client's watches share.
        self._polls = polls
        self._prefix = self._name + b"/"
        self._queue = LockQueue(kv, self._name)
        # The lease is set from acquisition until release.
        self._lease: AsyncLease | None = None
        # The previous lease, whose revocation may still be in flight.
        self._released_lease: AsyncLease | None = None
        # The queue position and the event loop of the most recent acquisition.
        self._position: QueuePosition | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        # The id of the process that is waiting in `_acquire`, or 0. A plain flag would stay set in
        # a forked child.
        self._waiting_pid = 0
        # Serializes `proclaim` and reads of this contender's key. Two puts are enough to leave the
        # queue and return, so the `QueuePosition` condition allows only one put after the confirmed
        # version. Concurrent `proclaim` calls could exceed that, and make a held lock look lost.
        self._version_lock = asyncio.Lock()

    @property
    def remaining(self) -> float:
        """Seconds for which the lock is guaranteed not to expire, or 0 if it is not held."""
        lease = self._lease
        return lease.remaining if lease else 0.0

    @property
    def token(self) -> int:
        """The fencing token, or 0 if the lock is not held."""
        return self._position.token if self.remaining and self._position is not None else 0

    @property
    def held(self) -> Compare:
        """A transaction condition that is true only while this object holds the lock.

        Raises:
            LeaseLost: The lock was not acquired, or was released.
        """
        self._require_lease()
        assert self._position is not None
        return self._position

    def check(self) -> None:
        """Check that the lock is held, without contacting the cluster.

        Raises:
            LeaseLost: The lock is not held.
        """
        self._require_lease().check()

    def _require_lease(self) -> AsyncLease:
        if (lease := self._lease) is None:
            raise LeaseLost(
                f"lock or election {quote_key(self._name)} is not held: it was never acquired or "
                "has been released"
            )
        return lease

    async def _find_predecessor(
        self, position: QueuePosition, outcome: Outcome | None = None
    ) -> QueuePosition | None:
        """Return the contender just ahead of this one, or None if this one is first.

        Args:
            position: This contender's position, which is verified and updated.
            outcome: The transaction that has just joined the queue, or None to read the queue now.

        Raises:
            LeaseLost: `position` is no longer in the queue.
        """
        if outcome is None:
            outcome = await self._confirm(position)
        queue = outcome.results[-1]
        position.revision = outcome.revision
        if not queue.predecessor:
            return None
        return QueuePosition(self._name, queue.predecessor, token=0, revision=outcome.revision)

    async def _confirm(self, position: QueuePosition) -> Outcome:
        """Read the queue, and raise `LeaseLost` unless this contender has never left it."""
        # Usually nobody has written the key since it was created with its lease. One comparison
        # proves that, and keeps the read that every handover waits for as cheap as possible.
        if position.version == 1:
            is_untouched = If.mod_revision(position.key) == position.token
            if outcome := await self._queue.read([is_untouched], before=position.token):
                return outcome
        outcome = await self._queue.read([position], [Do.get(position.key)], position.token)
        if not outcome:
            raise LeaseLost(_OUT_OF_QUEUE)
        own_item, _queue = outcome.results
        # Assign the version directly: `QueuePosition.confirm` never decreases it, but the key's
        # version may have gone back if the cluster was restored from a backup.
        position.version = own_item.version
        return outcome

    async def _wait_until_dequeued(self, position: QueuePosition, wait_ms: int = 0) -> None:
        """Return when a contender has left the queue. `wait_ms` applies to the first poll."""
        events = AsyncWatch(self._kv, self._polls, position.key, revision=position.revision + 1)
        await events._start(wait_ms)
        async with events:
            async for event in events:
                if not position.survives(event):
                    return
                position.confirm(event.version, event.revision)

    # -- acquiring -------------------------------------------------------------------------------
    async def _acquire(self, value: Key, timeout: float | None) -> int:
        seconds = _wait_seconds(timeout)
        if self.remaining or self._waiting_pid == os.getpid():
            message = (
                f"this object already holds or is waiting for {quote_key(self._name)}; locks and "
                "elections are not reentrant, so use a separate object in each thread or task"
            )
            raise Invalid(Code.BAD_REQUEST, message)
        clock = self._kv._clock
        value = as_bytes(value)
        deadline = clock() + seconds
        # A single try has no time limit of its own, and leaves it to the client's timeout.
        request_deadline = deadline + _REQUEST_GRACE_S if seconds else math.inf
        self._waiting_pid = os.getpid()
        try:
            # The key of a previously lost lock may still be at the head of the queue.
            await self._release(seconds if 0 < seconds < math.inf else None)
            self._clear_lost()
            if timeout == 0 and not await self._queue.is_empty():
                return 0
            # Raise `Unavailable` only if this object has never reached the cluster. Retry through
            # later outages, including an outage that has just cost it the lock.
            transient_errors = (LeaseLost, Uncertain) if self._position is None else _OUTAGE_ERRORS
            while True:
                with suppress(*transient_errors):
                    return await self._attempt(value, deadline, request_deadline)
                if clock() >= deadline:
                    return 0
                transient_errors = _OUTAGE_ERRORS
                await asyncio.sleep(RETRY_DELAY_S)
        finally:
            self._waiting_pid = 0

    def _clear_lost(self) -> None:
        previous_loop = self._loop
        self._loop = asyncio.get_running_loop()
        # asyncio's events and locks are bound to one event loop.
        if previous_loop not in (None, self._loop):
            self.lost = asyncio.Event()
            self._version_lock = asyncio.Lock()
        self.lost.clear()

    async def _attempt(self, value: Key, deadline: float, request_deadline: float) -> int:
        """Join the queue with a new lease, and return the fencing token, or 0 at the deadline.

        On any failure the lease is revoked or left to expire, so that no key stays in the queue.

        Args:
            value: The value of this contender's key.
            deadline: When to stop waiting for other contenders, on the client's clock.
            request_deadline: When to stop waiting for responses.
        """
        grant_timeout = min(self._kv.timeout, self._time_until(request_deadline) or math.inf)
        lease = AsyncLease(
            self._kv, self._leases, self._ttl, self._mark_lost, timeout=grant_timeout
        )
        key = contender_key(self._name, lease.id)
        # Revoking the lease then also deletes this key, even if a put has detached it.
        lease._lock_key = key
        name = quote_key(self._name)
        lease._purpose = f"place in the queue for {name}"
        try:
            put = Do.put(key, value, lease=lease)
            # Grant the lease, put the key and read the queue in one transaction.
            outcome = await lease._grant(put, self._queue.summary())
            token = outcome.revision
            position = QueuePosition(self._name, lease.id, token, revision=token)
            is_first = False
            with suppress(TimeoutError):
                async with asyncio.timeout(self._time_until(request_deadline)):
                    is_first = await self._wait_for_turn(lease, position, outcome, deadline)
            if not is_first:
                return 0
            # Set the position first: another thread that sees the lease reads the position next.
            self._position = position
            self._lease = lease
            lease._purpose = f"{self._holding} {name}"
            lease._run_later(_OWN_KEY_WATCH_DELAY_S, partial(self._watch_own_key, lease, position))
            return token
        finally:
            if self._lease is not lease:
                lease._start_revoke()
                await lease._wait_for_revoke(_REVOKE_TIMEOUT_S)

    def _time_until(self, deadline: float) -> float | None:
        """Convert a deadline to a positive timeout, or to None if it is infinite."""
        return None if deadline == math.inf else max(deadline - self._kv._clock(), RETRY_DELAY_S)

    async def _wait_for_turn(
        self, lease: AsyncLease, position: QueuePosition, joined: Outcome | None, deadline: float
    ) -> bool:
        """Return whether `position` reaches the head of the queue before the deadline.

        Raises:
            LeaseLost: The lease or the position was lost while waiting.
        """
        clock = self._kv._clock
        while True:
            try:
                predecessor = await self._find_predecessor(position, joined)
                is_first = predecessor is None
                if not is_first and clock() < deadline:
                    is_first = await _completes_while_held(
                        self._wait_until_first(position, predecessor), lease, deadline - clock()
                    )
                lease.check()
                if is_first:
                    return True
            except (Unavailable, Compacted):
                await asyncio.sleep(RETRY_DELAY_S)
            if clock() >= deadline:
                return False
            joined = None

    async def _wait_until_first(
        self, position: QueuePosition, predecessor: QueuePosition | None
    ) -> None:
        while predecessor is not None:
            await self._wait_until_dequeued(predecessor, _FIRST_POLL_WAIT_MS)
            # The queue must be read again. The predecessor may have been a waiter that gave up,
            # and this contender may have lost its own key or lease in the meantime.
            predecessor = await self._find_predecessor(position)

    # -- holding ---------------------------------------------------------------------------------
    async def _watch_own_key(self, lease: AsyncLease, position: QueuePosition) -> None:
        """Watch the holder's key, and mark the lock as lost if the key leaves the queue.

        An operator may delete or overwrite the key, for example. The lock is also lost if the
        client may no longer read the key, because it could not detect such a change.
        """
        reason = _OUT_OF_QUEUE
        with suppress(LeaseLost):
            while True:
                try:
                    with suppress(Compacted):
                        await self._wait_until_dequeued(position)
                        break
                    # Compaction has removed some events, so verify the position directly.
                    async with self._version_lock:
                        predecessor = await self._find_predecessor(position)
                    if predecessor is not None:
                        reason = _NOT_FIRST
                        break
                except RequestError as error:
                    if error.code is Code.DENIED:
                        reason = str(error)
                        break
                    await asyncio.sleep(_OWN_KEY_WATCH_DELAY_S)
        lease._mark_lost(reason)
        # Without the lease, no later put can bring the key back into the queue.
        lease._start_revoke()

    def _mark_lost(self, lease: AsyncLease) -> None:
        if lease is not self._lease:
            # The lease was lost before the lock was acquired. Revoke it right away, so that its key
            # leaves the queue even if the client is closing.
            lease._start_revoke()
            return
        self.lost.set()
        if self._on_lost is not None:
            self._on_lost(self)

    async def _release(self, timeout: float | None = None) -> None:
        if (lease := self._lease) is not None:
            lease._start_revoke()
            self._lease = None
            self._released_lease = lease
        if self._released_lease is not None:
            await self._released_lease._wait_for_revoke(timeout)


def _wait_seconds(timeout: float | None) -> float:
    """Validate how long to wait for a lock, and convert None to infinity."""
    seconds = float("inf") if timeout is None else as_seconds("timeout", timeout)
    # Reject True and -1, which would mean "wait forever" to `threading.Lock.acquire`.
    if isinstance(timeout, bool) or not seconds >= 0:
        message = (
            "`timeout` must be a non-negative number of seconds or None (no timeout), not "
            f"{timeout!r}"
        )
        raise Invalid(Code.BAD_REQUEST, message)
    return seconds


async def _completes_while_held(work: Awaitable[None], lease: AsyncLease, seconds: float) -> bool:
    """Return whether `work` ends before a timeout or the loss of the lease. If not, cancel it."""
    work_task = start_task(work)
    loss_task = start_task(lease.lost.wait())
    try:
        done, _pending = await asyncio.wait(
            (work_task, loss_task),
            timeout=min(seconds, _QUEUE_REFRESH_S),
            return_when=asyncio.FIRST_COMPLETED,
        )
    finally:
        work_task.cancel()
        loss_task.cancel()
    if work_task not in done:
        return False
    work_task.result()  # Raises if the work has failed.
    return True


class AsyncLock(_Contender):
    """The asynchronous version of `Lock`, returned by `AsyncClient.lock`.

    Attributes:
        lost: An `asyncio.Event` that is set when the lock is lost.
    """

    def __init__(
        self,
        kv: LoopClient,
        leases: HeldLeases,
        polls: SharedPolls,
        name: Key,
        ttl: float,
        on_lost: Callable[[Any], object] | None,
        timeout: float | None,
        value: Key | None,
    ) -> None:
        super().__init__(kv, leases, polls, name, ttl, on_lost)
        self._timeout = _wait_seconds(timeout)
        self._value = None if value is None else as_bytes(value)
        # Why the lock was lost, if `_leave_block` has found that it was.
        self._loss_reason = ""

    async def acquire(self, timeout: float | None = None) -> int:
        """Wait for the lock.

        Args:
            timeout: Seconds to wait, where 0 tries once. Default: the lock's `timeout`, or forever.

        Returns:
            The fencing token, or 0 if the timeout expired.

        Raises:
            Unavailable: No node responded to the first attempt, and this object has never held the
                lock. In all other outages the method keeps waiting.
            Invalid: This object is already holding or waiting, or `timeout` is negative.
        """
        # The default is computed now, because the process may have forked since `__init__`.
        value = self._kv.default_lock_value() if self._value is None else self._value
        self._loss_reason = ""
        timeout = self._timeout if timeout is None else timeout
        return await trace_acquisition("lock", self._name, self._acquire(value, timeout))

    async def release(self) -> None:
        """Release the lock, if it was acquired.

        The release continues if the caller is cancelled. If the cluster is unreachable, nothing is
        raised, and the lock expires after its TTL.
        """
        await self._release()

    async def locked(self, *, timeout: float | None = None) -> bool:
        """Ask the cluster whether anyone holds the lock.

        To find out whether this object holds it, use `token` or `check`.

        Args:
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Returns:
            Whether the lock has a holder, in this process or any other.
        """
        return not await self._queue._replace(timeout=timeout).is_empty()

    async def holder(self, *, timeout: float | None = None) -> Item | None:
        """Ask the cluster who holds the lock.

        Args:
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Returns:
            The holder's item, or None if the lock is free. Its `text` describes the holder, and
            its `create_revision` is the fencing token.
        """
        return await self._queue._replace(timeout=timeout).first()

    async def __aenter__(self) -> int:
        if token := await self.acquire():
            return token
        raise LockTimeout(
            f"could not acquire lock {quote_key(self._name)} within {self._timeout:g}s; try again "
            "later, or increase `timeout`"
        )

    async def __aexit__(
        self, _type: object, error: BaseException | None, _traceback: object
    ) -> None:
        await self._leave_block()
        self._report_loss(error)

    def _known_loss(self) -> str:
        """Return why this process has lost the lock, or "" if it holds or has released it."""
        lease = self._lease
        if lease is None or lease.remaining or lease._pid != os.getpid():
            return ""
        return lease._not_held_reason

    async def _leave_block(self) -> None:
        """Release the lock, and record in `_loss_reason` whether it was held until now."""
        clock = self._kv._clock
        lease = self._lease
        safe_until = clock() + self.remaining
        reason = self._known_loss()
        await self._release()
        # If an outage has delayed the release, the lease may have expired after the block had
        # finished, which is harmless.
        if lease is not None and clock() < safe_until and lease._revoked_nothing():
            reason = _GONE_AT_RELEASE
        self._loss_reason = reason
        is_reused = self._lease is not None or self._waiting_pid
        if reason and not self.lost.is_set() and not is_reused:
            self.lost.set()
            if self._on_lost is not None:
                # Called directly, a failing callback would replace the exception in flight.
                asyncio.get_running_loop().call_soon(self._on_lost, self)

    def _report_loss(self, error: BaseException | None) -> None:
        """Raise `LeaseLost` if the lock was lost, or add a note to the `error` in flight."""
        # A `Client` that was closed inside the block could not run `_leave_block`.
        reason = self._loss_reason or self._known_loss()
        if not reason:
            return
        message = (
            f"lock {quote_key(self._name)} was lost before its block finished: {reason}; another "
            "client may have held it, so check the work that it protected"
        )
        if error is None:
            raise LeaseLost(message)
        error.add_note(message)


class AsyncElection(_Contender):
    """The asynchronous version of `Election`, returned by `AsyncClient.election`.

    Attributes:
        lost: An `asyncio.Event` that is set when the leadership is lost.
    """

    _holding = "leadership of"

    async def campaign(self, value: Key, timeout: float | None = None) -> int:
        """Wait until this candidate is the leader.

        Args:
            value: The value to publish as the leader, such as an address.
            timeout: Seconds to wait. None waits forever, and 0 tries once.

        Returns:
            The fencing token, or 0 if the timeout expired.

        Raises:
            Unavailable: No node responded to the first attempt, and this object has never been the
                leader. In all other outages the method keeps waiting.
            Invalid: This object is already leading or waiting, or `timeout` is negative.
        """
        return await trace_acquisition("campaign", self._name, self._acquire(value, timeout))

    async def resign(self) -> None:
        """Give up the leadership. This behaves like `AsyncLock.release`."""
        await self._release()

    @asynccontextmanager
    async def lead(self, value: Key) -> AsyncIterator[int]:
        """Return a context manager that calls `campaign` on entry and `resign` on exit.

        Unlike with a lock, leaving the block raises nothing if the leadership was lost, because
        that is how a leader's work normally stops. Call `check` in the block if you need an error.

        Args:
            value: The value to publish as the leader.

        Yields:
            The fencing token.
        """
        token = await self.campaign(value)
        try:
            yield token
        finally:
            await self.resign()

    async def proclaim(self, value: Key, *, timeout: float | None = None) -> None:
        """Publish a new value without giving up the leadership.

        Args:
            value: The new value.
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Raises:
            LeaseLost: This candidate is not the leader.
        """
        lease = self._require_lease()
        position = self._position
        assert position is not None
        put = Do.put(position.key, as_bytes(value), lease=lease)
        # Check before locking, because a forked child may have inherited a locked `_version_lock`.
        lease.check()
        while True:
            async with self._version_lock:
                lease.check()
                version = position.version
                if await self._kv.txn([position], [put], timeout=timeout):
                    position.confirm(version + 1)
                    return
            # Someone else has changed the key. Wait until `_watch_own_key` either confirms the new
            # version or marks the lease as lost.
            while lease.remaining and position.version == version:
                await asyncio.sleep(RETRY_DELAY_S)

    async def leader(self, *, timeout: float | None = None) -> Item | None:
        """Look up the current leader.

        Args:
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Returns:
            The leader's item, or None if there is no leader. Its `value` is the published value,
            and its `create_revision` is the fencing token.
        """
        return await self._queue._replace(timeout=timeout).first()

    async def observe(self) -> AsyncIterator[Item | None]:
        """Follow changes of the leader and of its value.

        Yields:
            The result of `leader`, first immediately and then after each change.
        """
        items: dict[bytes, Item] = {}
        last_head: list[Item] | None = None
        events = AsyncWatch(self._kv, self._polls, prefix=self._prefix, initial=True, progress=True)
        async with events:
            async for event in events:
                if event.kind == "reset":
                    items.clear()
                elif event.kind == "put":
                    items[event.key] = Item(
                        key=event.key,
                        value=event.value,
                        mod_revision=event.revision,
                        create_revision=event.create_revision,
                        version=event.version,
                        author=event.author,
                        timestamp_ms=event.timestamp_ms,
                        lease=event.lease,
                    )
                elif event.kind == "delete":
                    del items[event.key]
                if not event.last:  # The revision, or the initial listing, is still incomplete.
                    continue
                head = sort_contenders(self._name, items.values())[:1]
                if head != last_head:
                    last_head = head
                    yield head[0] if head else None
