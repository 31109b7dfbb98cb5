"""`AsyncLock` and `AsyncElection`: one holder at a time, with a fencing token.

Each contender puts the key NAME/LEASE, with a lease of its own in hex. The oldest key holds the
lock, and its creation revision is the token. Every other contender watches only the key before its
own, so a release wakes one client (Hunt et al., "ZooKeeper", §2.4). etcd's clients use the same
keys.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Any

from dkv.client import calls
from dkv.client.calls import LEVELS, Item, Key, Page, as_bytes, as_seconds
from dkv.client.lease import AsyncLease
from dkv.client.txn import Compare, Do, If
from dkv.client.watch import RETRY_S, start_task
from dkv.errors import (
    Code,
    Compacted,
    Invalid,
    LeaseLost,
    RequestError,
    Unavailable,
    Uncertain,
)

if TYPE_CHECKING:
    from dkv.client.async_client import AsyncClient

_WITHDRAW_S = 1.0  # for the revoke after a failed attempt; otherwise its lease expires
_LIST_S = 600.0  # a waiter reads the queue again after this time at the latest
_GUARD_S = 0.25  # a lock that is held for longer watches its own key
_OUTAGE: tuple[type[Exception], ...] = LeaseLost, Uncertain, Unavailable


class _Contender:
    """What a lock and an election have in common."""

    def __init__(
        self, kv: "AsyncClient", name: Key, ttl: float, on_lost: Callable[[Any], object] | None
    ) -> None:
        calls.ttl_ms(ttl)
        calls.check_on_lost(on_lost)
        if not name:
            raise Invalid(Code.BAD_REQUEST, "a lock or an election needs a name")
        self.lost = asyncio.Event()
        self._kv, self._prefix, self._ttl, self._on_lost = kv, as_bytes(name) + b"/", ttl, on_lost
        self._lease: AsyncLease | None = None  # from acquiring to releasing
        self._token = 0
        self._loop: asyncio.AbstractEventLoop | None = None  # in which it was last acquired
        self._waiting = 0  # the process that waits to acquire it

    @property
    def left(self) -> float:
        """Seconds for which it certainly does not expire; 0 if it is not held."""
        lease = self._lease
        return lease.left if lease else 0.0

    @property
    def token(self) -> int:
        """The fencing token; 0 if it is not held."""
        return self._token if self.left else 0

    @property
    def held(self) -> Compare:
        """The compare that holds while this holder has it. Raises `LeaseLost` if it is not
        acquired."""
        return If.created(self._key_of(self._acquired().id)) == self._token

    def check(self) -> None:
        """Raise `LeaseLost` unless it is held."""
        self._acquired().check()

    def _acquired(self) -> AsyncLease:
        if (lease := self._lease) is None:
            raise LeaseLost("it is not held: it was not acquired, or was released")
        return lease

    def _key_of(self, lease: int) -> bytes:
        return b"%b%x" % (self._prefix, lease)

    def _queue(self, items: Iterable[Item]) -> list[Item]:
        """Return the contenders, the oldest first. Other keys with the prefix do not count, such as
        those of a lock with a longer name."""
        found = [item for item in items if item.lease and item.key == self._key_of(item.lease)]
        return sorted(found, key=lambda item: item.created)

    async def _read_queue(self, page: Page | None = None) -> tuple[list[Item], int]:
        """Return the contenders and the revision. `page` is the first one, if it was read."""
        kv, prefix = self._kv, self._prefix
        page = page or (await kv.txn(then=[Do.list(prefix, full=True)], level=LEVELS[0])).results[0]
        items = [*page.items]
        if page.token:
            items += [
                x async for x in kv.list(prefix, full=True, token=page.token, level=LEVELS[0])
            ]
        return self._queue(items), page.revision

    # -- acquiring -------------------------------------------------------------------------------
    async def _acquire(self, value: Key, timeout: float | None) -> int:
        seconds = float("inf") if timeout is None else as_seconds("timeout", timeout)
        if isinstance(timeout, bool) or not seconds >= 0:
            words = f"`timeout` is 0 or more seconds, or None to wait for ever; not {timeout!r}"
            raise Invalid(Code.BAD_REQUEST, words)  # `threading.Lock` waits for ever with True, -1
        if self.left or self._waiting == os.getpid():
            words = "this object is in use: release it first, and make one for each thread or task"
            raise Invalid(Code.BAD_REQUEST, words)
        clock, value = self._kv._clock, as_bytes(value)
        end = clock() + seconds
        self._waiting = os.getpid()
        try:
            await self._release()  # one that was lost may still be first in the queue
            self._clear_lost()
            if timeout == 0 and (await self._read_queue())[0]:
                return 0
            # A cluster that this object has never reached is an error. Later outages are waited
            # out, also the one in which it has just lost the lock.
            passing = _OUTAGE if self._token else (LeaseLost, Uncertain)
            while True:
                with suppress(*passing):
                    return await self._attempt(value, end)
                if clock() >= end:
                    return 0
                passing = _OUTAGE
                await asyncio.sleep(RETRY_S)
        finally:
            self._waiting = 0

    def _clear_lost(self) -> None:
        before, self._loop = self._loop, asyncio.get_running_loop()
        if before not in (None, self._loop):  # an event belongs to one loop
            self.lost = asyncio.Event()
        self.lost.clear()

    async def _attempt(self, value: Key, end: float) -> int:
        """Queue with a new lease. If that fails in any way, the lease is not renewed any more, so
        no key stays in the queue."""
        lease = AsyncLease(self._kv, self._ttl, self._lose)
        try:
            put = Do.put(self._key_of(lease.id), value, lease=lease)
            outcome = await lease._grant(put, Do.list(self._prefix, full=True))
            if not await self._wait_for_turn(lease, outcome.results[2], end):
                return 0
            self._lease, self._token = lease, outcome.revision
            lease._run_while_held(self._guard(lease))
            return self._token
        finally:
            if self._lease is not lease:
                with suppress(TimeoutError):
                    async with asyncio.timeout(_WITHDRAW_S):
                        await lease.revoke()

    async def _wait_for_turn(self, lease: AsyncLease, page: Page | None, end: float) -> bool:
        """Return whether this lease became the first in time. Raises `LeaseLost`."""
        clock = self._kv._clock
        while True:
            try:
                queue, revision = await self._read_queue(page)
                lease.check()
                leases = [item.lease for item in queue]
                if lease.id not in leases:
                    raise LeaseLost("its key was deleted")
                if leases[0] == lease.id:
                    return True
                # Its deletion proves nothing: it may have been a waiter that gave up.
                before = queue[leases.index(lease.id) - 1].key
                if clock() < end:
                    await _first_of(
                        end - clock(), self._deletion(before, revision), lease.lost.wait()
                    )
            except (Unavailable, Compacted):
                await asyncio.sleep(RETRY_S)
            if clock() >= end:
                return False
            page = None

    async def _deletion(self, key: bytes, after: int) -> None:
        async with self._kv.watch(key, revision=after + 1, only="deletes") as deletions:
            await deletions.next()

    # -- holding ---------------------------------------------------------------------------------
    async def _guard(self, lease: AsyncLease) -> None:
        """Give up when the key is deleted, for example by an operator."""
        await asyncio.sleep(_GUARD_S)
        while True:
            try:
                outcome = await self._kv.txn([self.held], level=LEVELS[0])
                if outcome:
                    await self._deletion(self._key_of(lease.id), outcome.revision)
                lease._lose("its key was deleted")
                return
            except RequestError:
                await asyncio.sleep(_GUARD_S)

    def _lose(self, lease: AsyncLease) -> None:
        if lease is self._lease:
            self.lost.set()
            if self._on_lost is not None:
                self._on_lost(self)

    async def _release(self) -> None:
        lease, self._lease = self._lease, None
        if lease is not None:
            await lease.revoke()


async def _first_of(seconds: float, *works: Any) -> None:
    """Wait until one of some coroutines ends, or the time is over."""
    tasks = [start_task(work) for work in works]
    try:
        ended, _rest = await asyncio.wait(
            tasks, timeout=min(seconds, _LIST_S), return_when=asyncio.FIRST_COMPLETED
        )
    finally:
        for task in tasks:
            task.cancel()
    for task in ended:
        task.result()


class AsyncLock(_Contender):
    """Made by `AsyncClient.lock`; see `Lock`."""

    async def acquire(self, timeout: float | None = None) -> int:
        return await self._acquire(b"", timeout)

    async def release(self) -> None:
        await self._release()

    async def __aenter__(self) -> int:
        return await self.acquire()

    async def __aexit__(self, *_error: object) -> None:
        await self.release()


class AsyncElection(_Contender):
    """Made by `AsyncClient.election`; see `Election`."""

    async def campaign(self, value: Key, timeout: float | None = None) -> int:
        return await self._acquire(value, timeout)

    async def resign(self) -> None:
        await self._release()

    @asynccontextmanager
    async def lead(self, value: Key) -> AsyncIterator[int]:
        token = await self.campaign(value)
        try:
            yield token
        finally:
            await self.resign()

    async def proclaim(self, value: Key) -> None:
        self.check()
        lease = self._acquired()
        put = Do.put(self._key_of(lease.id), as_bytes(value), lease=lease)
        if not await self._kv.txn([self.held], [put]):
            lease._lose("its key was deleted")
            lease.check()

    async def leader(self) -> Item | None:
        while True:
            with suppress(Compacted):  # between two pages
                return next(iter((await self._read_queue())[0]), None)

    async def observe(self) -> AsyncIterator[Item | None]:
        items: dict[bytes, Item] = {}
        told: list[Item] | None = None
        async with self._kv.watch(prefix=self._prefix, initial=True, progress=True) as events:
            async for event in events:
                if event.kind == "reset":
                    items.clear()
                elif event.kind == "put":
                    items[event.key] = Item(*event[1:9])
                elif event.kind == "delete":
                    del items[event.key]
                if event.last and (first := self._queue(items.values())[:1]) != told:
                    told = first
                    yield first[0] if first else None
