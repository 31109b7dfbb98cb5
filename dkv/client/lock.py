"""`AsyncLock` and `AsyncElection`: one holder at a time, with a fencing token.

Each contender puts a key with a lease of its own; `lock_contenders.py` says which keys count. The
oldest one holds the lock, and its creation revision is the token. Every other contender watches
only the key before its own, so a release wakes one client (Hunt et al., "ZooKeeper", §2.4).
"""

import asyncio
import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

from dkv.client import calls
from dkv.client.calls import LINEARIZABLE, Key, as_bytes, as_seconds
from dkv.client.deprecation import DeprecatedAlias
from dkv.client.lease import AsyncLease, HeldLeases
from dkv.client.lock_contenders import QueuePosition, contender_key, sort_contenders
from dkv.client.loop_client import LoopClient
from dkv.client.results import Item, Page
from dkv.client.txn import Compare, Do
from dkv.client.watch import RETRY_DELAY_S, AsyncWatch, SharedPolls, start_task
from dkv.errors import (
    Code,
    Compacted,
    Invalid,
    LeaseLost,
    RequestError,
    Unavailable,
    Uncertain,
)

_REVOKE_TIMEOUT_S = 1.0  # a failed attempt waits so long for its revoke
_QUEUE_REFRESH_S = 600.0  # a waiter reads the queue again after this time at the latest
_GUARD_DELAY_S = 0.25  # a lock that is held for longer watches its own key
_OUTAGE_ERRORS: tuple[type[Exception], ...] = LeaseLost, Uncertain, Unavailable
_OUT_OF_QUEUE = "its key was deleted, or taken from its lease"
_NOT_FIRST = "an older contender is back in the queue, as after a restore"


class _Contender:
    """What a lock and an election have in common."""

    def __init__(
        self,
        kv: LoopClient,
        leases: HeldLeases,
        polls: SharedPolls,
        name: Key,
        ttl: float,
        on_lost: Callable[[Any], object] | None,
    ) -> None:
        calls.ttl_ms(ttl)
        calls.check_on_lost(on_lost)
        if not name:
            raise Invalid(Code.BAD_REQUEST, "a lock or an election needs a name")
        self.lost = asyncio.Event()
        self._kv = kv
        self._name = as_bytes(name)
        self._ttl = ttl
        self._on_lost = on_lost
        # of the client
        self._leases = leases
        self._polls = polls
        self._prefix = self._name + b"/"
        self._lease: AsyncLease | None = None  # from acquiring to releasing
        self._released_lease: AsyncLease | None = None  # its revoke may still be under way
        self._position: QueuePosition | None = None  # with which it was last held
        self._loop: asyncio.AbstractEventLoop | None = None  # in which it was last acquired
        self._waiting_pid = 0  # the process that waits to acquire it
        # One `proclaim` or read of the own key at a time: the fence allows only one unknown put.
        self._version_lock = asyncio.Lock()

    left = DeprecatedAlias("remaining")

    @property
    def remaining(self) -> float:
        """Seconds for which it certainly does not expire; 0 if it is not held."""
        lease = self._lease
        return lease.remaining if lease else 0.0

    @property
    def token(self) -> int:
        """The fencing token; 0 if it is not held."""
        return self._position.token if self.remaining and self._position is not None else 0

    @property
    def held(self) -> Compare:
        """The compare that holds while this holder has it. Raises `LeaseLost` if it is not
        acquired."""
        self._require_lease()
        assert self._position is not None
        return self._position

    def check(self) -> None:
        """Raise `LeaseLost` unless it is held."""
        self._require_lease().check()

    def _require_lease(self) -> AsyncLease:
        if (lease := self._lease) is None:
            raise LeaseLost("it is not held: it was not acquired, or was released")
        return lease

    async def _read_queue(
        self, page: Page | None = None, own_position: QueuePosition | None = None
    ) -> tuple[list[Item], int]:
        """Return the contenders and the revision. `page` is the first one, if it was read. With
        `own_position`, confirm that place, or raise `LeaseLost`."""
        kv = self._kv
        prefix = self._prefix
        if page is None:
            when = [] if own_position is None else [own_position]
            outcome = await kv.txn(when, [Do.list(prefix, full=True)], consistency=LINEARIZABLE)
            if not outcome:
                raise LeaseLost(_OUT_OF_QUEUE)
            page = outcome.results[0]
        items = [*page.items]
        if page.token:
            items += [
                item
                async for item in kv.list(
                    prefix, full=True, token=page.token, consistency=LINEARIZABLE
                )
            ]
        if own_position is not None:  # after a restore, the version may be lower than the known one
            own_position.version = next(
                item.version for item in items if item.key == own_position.key
            )
            own_position.revision = page.revision
        return sort_contenders(self._name, items), page.revision

    async def _wait_until_dequeued(self, position: QueuePosition) -> None:
        """Return when a contender has left the queue."""
        events = AsyncWatch(self._kv, self._polls, position.key, revision=position.revision + 1)
        async with events:
            async for event in events:
                if not position.survives(event):
                    return
                position.confirm(event.version, event.revision)

    # -- acquiring -------------------------------------------------------------------------------
    async def _acquire(self, value: Key, timeout: float | None) -> int:
        seconds = float("inf") if timeout is None else as_seconds("timeout", timeout)
        if isinstance(timeout, bool) or not seconds >= 0:
            message = f"`timeout` is 0 or more seconds, or None to wait for ever; not {timeout!r}"
            raise Invalid(
                Code.BAD_REQUEST, message
            )  # `threading.Lock` waits for ever with True, -1
        if self.remaining or self._waiting_pid == os.getpid():
            message = (
                "this object is in use: release it first, and make one for each thread or task"
            )
            raise Invalid(Code.BAD_REQUEST, message)
        clock = self._kv._clock
        value = as_bytes(value)
        deadline = clock() + seconds
        self._waiting_pid = os.getpid()
        try:
            await self._release()  # one that was lost may still be first in the queue
            self._clear_lost()
            if timeout == 0 and (await self._read_queue())[0]:
                return 0
            # A cluster that this object has never reached is an error. Later outages are waited
            # out, also the one in which it has just lost the lock.
            transient_errors = (LeaseLost, Uncertain) if self._position is None else _OUTAGE_ERRORS
            while True:
                with suppress(*transient_errors):
                    return await self._attempt(value, deadline)
                if clock() >= deadline:
                    return 0
                transient_errors = _OUTAGE_ERRORS
                await asyncio.sleep(RETRY_DELAY_S)
        finally:
            self._waiting_pid = 0

    def _clear_lost(self) -> None:
        before = self._loop
        self._loop = asyncio.get_running_loop()
        if before not in (None, self._loop):  # these belong to one loop
            self.lost = asyncio.Event()
            self._version_lock = asyncio.Lock()
        self.lost.clear()

    async def _attempt(self, value: Key, deadline: float) -> int:
        """Queue with a new lease. If that fails in any way, the lease is not renewed any more, so
        no key stays in the queue."""
        lease = AsyncLease(self._kv, self._leases, self._ttl, self._mark_lost)
        lease._lock_key = key = contender_key(self._name, lease.id)
        try:
            put = Do.put(key, value, lease=lease)
            outcome = await lease._grant(put, Do.list(self._prefix, full=True))
            token = outcome.revision
            position = QueuePosition(
                Item(key, None, token, token, version=1, lease=lease.id), token
            )
            if not await self._wait_for_turn(lease, position, outcome.results[2], deadline):
                return 0
            # in this order for other threads
            self._position = position
            self._lease = lease
            lease._run_while_held(self._guard(lease, position))
            return token
        finally:
            if self._lease is not lease:
                lease._start_revoke()
                await lease._wait_for_revoke(_REVOKE_TIMEOUT_S)

    async def _wait_for_turn(
        self, lease: AsyncLease, position: QueuePosition, page: Page | None, deadline: float
    ) -> bool:
        """Return whether this place became the first in time. Raises `LeaseLost`."""
        clock = self._kv._clock
        while True:
            try:
                queue, revision = await self._read_queue(page, position)
                lease.check()
                ahead = [item for item in queue if item.created < position.token]
                if not ahead:
                    return True
                # That it leaves proves nothing: it may have been a waiter that gave up.
                before = QueuePosition(ahead[-1], revision)
                if clock() < deadline:
                    await _wait_for_first(
                        deadline - clock(), self._wait_until_dequeued(before), lease.lost.wait()
                    )
            except (Unavailable, Compacted):
                await asyncio.sleep(RETRY_DELAY_S)
            if clock() >= deadline:
                return False
            page = None

    # -- holding ---------------------------------------------------------------------------------
    async def _guard(self, lease: AsyncLease, position: QueuePosition) -> None:
        """Give up when the key leaves the queue, for example by an operator's delete or put; or
        when this client may no longer read the key, because it would not notice that."""
        await asyncio.sleep(_GUARD_DELAY_S)
        reason = _OUT_OF_QUEUE
        with suppress(LeaseLost):
            while True:
                try:
                    with suppress(Compacted):
                        await self._wait_until_dequeued(position)
                        break
                    async with self._version_lock:
                        queue, _revision = await self._read_queue(own_position=position)
                    if any(item.created < position.token for item in queue):
                        reason = _NOT_FIRST
                        break
                except RequestError as error:
                    if error.code is Code.DENIED:
                        reason = str(error)
                        break
                    await asyncio.sleep(_GUARD_DELAY_S)
        lease._mark_lost(reason)
        lease._start_revoke()  # so that no put brings the key back into the queue

    def _mark_lost(self, lease: AsyncLease) -> None:
        if lease is not self._lease:
            lease._start_revoke()  # a waiter leaves the queue, also if its client is being closed
            return
        self.lost.set()
        if self._on_lost is not None:
            self._on_lost(self)

    async def _release(self) -> None:
        if (lease := self._lease) is not None:
            lease._start_revoke()
            self._lease = None
            self._released_lease = lease
        if self._released_lease is not None:
            await self._released_lease._wait_for_revoke()


async def _wait_for_first(seconds: float, *coroutines: Any) -> None:
    """Wait until one of some coroutines ends, or the time is over."""
    tasks = [start_task(coroutine) for coroutine in coroutines]
    try:
        done, _pending = await asyncio.wait(
            tasks, timeout=min(seconds, _QUEUE_REFRESH_S), return_when=asyncio.FIRST_COMPLETED
        )
    finally:
        for task in tasks:
            task.cancel()
    for task in done:
        task.result()


class AsyncLock(_Contender):
    """Made by `AsyncClient.lock`; see `Lock`."""

    async def acquire(self, timeout: float | None = None) -> int:
        """Wait for the lock. Returns the fencing token, or 0 after `timeout` seconds (0: only try).
        Raises `Unavailable` if no node answers and this object has never held the lock; all other
        outages are waited out."""
        return await self._acquire(b"", timeout)

    async def release(self) -> None:
        """Release the lock, if it was acquired. If no node answers, it expires after its TTL. The
        client goes on with this if the caller is cancelled."""
        await self._release()

    async def __aenter__(self) -> int:
        return await self.acquire()

    async def __aexit__(self, *_error: object) -> None:
        await self.release()


class AsyncElection(_Contender):
    """Made by `AsyncClient.election`; see `Election`."""

    async def campaign(self, value: Key, timeout: float | None = None) -> int:
        """Wait until this candidate leads; like `AsyncLock.acquire`."""
        return await self._acquire(value, timeout)

    async def resign(self) -> None:
        """Stop leading; like `AsyncLock.release`."""
        await self._release()

    @asynccontextmanager
    async def lead(self, value: Key) -> AsyncIterator[int]:
        """Campaign, give the `async with` block the fencing token, and resign at its end."""
        token = await self.campaign(value)
        try:
            yield token
        finally:
            await self.resign()

    async def proclaim(self, value: Key) -> None:
        """Publish another value. Raises `LeaseLost` unless this candidate leads."""
        lease = self._require_lease()
        position = self._position
        assert position is not None
        put = Do.put(position.key, as_bytes(value), lease=lease)
        lease.check()  # in a forked child the turn may be the parent's
        while True:
            async with self._version_lock:
                lease.check()
                version = position.version
                if await self._kv.txn([position], [put]):
                    position.confirm(version + 1)
                    return
            while (
                lease.remaining and position.version == version
            ):  # the guard finds out what has happened
                await asyncio.sleep(RETRY_DELAY_S)

    async def leader(self) -> Item | None:
        """Return the leader's `value`, with its token as `created`; None if nobody leads."""
        while True:
            with suppress(Compacted):  # between two pages
                return next(iter((await self._read_queue())[0]), None)

    async def observe(self) -> AsyncIterator[Item | None]:
        """Yield what `leader` returns: at once, and after each change."""
        items: dict[bytes, Item] = {}
        last_head: list[Item] | None = None
        events = AsyncWatch(self._kv, self._polls, prefix=self._prefix, initial=True, progress=True)
        async with events:
            async for event in events:
                if event.kind == "reset":
                    items.clear()
                elif event.kind == "put":
                    items[event.key] = Item(*event[1:9])
                elif event.kind == "delete":
                    del items[event.key]
                if (
                    event.last
                    and (head := sort_contenders(self._name, items.values())[:1]) != last_head
                ):
                    last_head = head
                    yield head[0] if head else None
