"""`Watch`, `Lease`, `Lock` and `Election` of the synchronous client.

Each passes its calls to its asynchronous counterpart on the client's background thread.
"""

import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, Self, TypeVar

from dkv.client.calls import Key, check_on_lost
from dkv.client.deprecation import DeprecatedAlias
from dkv.client.gevent_compat import SharedEvent, callback_starter
from dkv.client.results import Event, Item
from dkv.client.txn import Compare
from dkv.errors import DkvError

if TYPE_CHECKING:
    from dkv.client.background_thread import BackgroundRunner
    from dkv.client.lease import AsyncLease
    from dkv.client.lock import AsyncElection, AsyncLock
    from dkv.client.watch import AsyncWatch

InnerT = TypeVar("Held", bound="AsyncLease | AsyncLock | AsyncElection")
ContenderT = TypeVar("Contender", bound="AsyncLock | AsyncElection")


class Watch:
    """An iterator of `Event`s, made by `Client.watch`. It waits through outages of any length.

    Raises `Compacted` if changes that it has not told are deleted, unless it has `initial`."""

    def __init__(self, background: "BackgroundRunner", inner: "AsyncWatch") -> None:
        self._run = background.run
        self._run_cleanup = background.run_cleanup
        self._inner = background.run(inner.__aenter__)

    @property
    def cursor(self) -> bytes:
        """Where another watch continues, also in another process: after the last event that this
        one has returned. From among the initial keys, it continues with a `reset`."""
        return self._inner.cursor

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Event:
        event = self.next()
        if event is None:
            raise StopIteration
        return event

    def next(self, timeout: float | None = None) -> Event | None:
        """Return the next event, or None after `timeout` seconds or if the watch is closed."""
        if not self._inner._events:
            self._run(self._inner._wait, timeout)
        return self._inner._pop()

    def batch(self, timeout: float | None = None) -> list[Event]:
        """Like `next`, but return all events that have arrived: whole revisions, in order. The list
        is empty after `timeout` seconds or if the watch is closed.

        With `prefix=""` this is a feed of all changes of the store."""
        if not self._inner._events:
            self._run(self._inner._wait, timeout)
        return self._inner._pop_all()

    def close(self) -> None:
        """End the iteration, also of another thread, and free the watch's place at the node."""
        self._run_cleanup(self._inner.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()


class _Holder(Generic[InnerT]):
    """`create_inner` gets the function to call at a loss, and returns the asynchronous counterpart."""

    def __init__(
        self,
        background: "BackgroundRunner",
        create_inner: Callable[[Callable[[Any], None]], InnerT],
        on_lost: Callable[[Any], object] | None,
    ) -> None:
        check_on_lost(on_lost)
        self.lost: threading.Event = SharedEvent()
        self._run = background.run
        self._run_cleanup = background.run_cleanup
        self._on_lost = on_lost
        self._inner = create_inner(self._mark_lost)

    left = DeprecatedAlias("remaining")

    @property
    def remaining(self) -> float:
        """Seconds for which it certainly does not expire; 0 if it is not held."""
        return self._inner.remaining

    def check(self) -> None:
        """Raise `LeaseLost` unless it is held. This asks no node."""
        self._inner.check()

    def _mark_lost(self, _inner: object) -> None:
        self.lost.set()
        if self._on_lost is not None:  # it may block, or use the client
            self._start_callback(partial(self._on_lost, self))

    @contextmanager
    def _undo_on_interrupt(self, end: Callable[[], Awaitable[None]]) -> Iterator[None]:
        """Surround the call that takes it. Ctrl-C may come just after the other thread has
        succeeded, which would renew for ever; then `end` undoes that."""
        self._start_callback = callback_starter()
        try:
            yield
        except DkvError:
            raise
        except BaseException:
            self._run_cleanup(end)
            raise


class Lease(_Holder["AsyncLease"]):
    """A lease that the client renews, made by `Client.lease`. Leaving its `with` block revokes it.

    `lost` is a `threading.Event`. It is set when 90 % of the TTL have passed since the last
    confirmed renewal was sent, or when the cluster says that the lease has ended."""

    def _begin(self) -> Self:
        with self._undo_on_interrupt(self._inner._abandon):
            self._run(self._inner.__aenter__)
        return self

    @property
    def id(self) -> int:
        """The number by which the cluster knows it."""
        return self._inner.id

    @property
    def ttl(self) -> float:
        """Seconds, as granted."""
        return self._inner.ttl

    def revoke(self) -> None:
        """End the lease and delete its keys. If no node answers, it expires after its TTL."""
        self._run_cleanup(self._inner.revoke)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.revoke()


class _Contender(_Holder[ContenderT]):
    @property
    def token(self) -> int:
        """The fencing token, which is higher than those of all earlier holders; 0 if not held."""
        return self._inner.token

    @property
    def held(self) -> Compare:
        """The compare that fences writes to dkv itself: `kv.txn([lock.held], [...])`. It counts
        as three of a transaction's 128. Raises `LeaseLost` if it is not acquired."""
        return self._inner.held

    def _acquire(self, value: Key, timeout: float | None) -> int:
        async def acquire() -> int:
            self.lost.clear()  # on the thread that sets it, so no earlier loss comes afterwards
            return await self._inner._acquire(value, timeout)

        with self._undo_on_interrupt(self._inner._release):
            return self._run(acquire)


class Lock(_Contender["AsyncLock"]):
    """A lock, made by `Client.lock`. `with lock as token:` acquires and releases it.

    Waiters get it in the order in which they came. One object is one contender, and is not
    reentrant. `lost` is as in `Lease`. A holder that is paused cannot know that it has lost the
    lock, so the protected resource must refuse tokens below the highest that it has seen."""

    def acquire(self, timeout: float | None = None) -> int:
        """Wait for the lock. Returns the fencing token, or 0 after `timeout` seconds (0: only try).
        Raises `Unavailable` if no node answers and this object has never held the lock; all other
        outages are waited out."""
        return self._acquire(b"", timeout)

    def release(self) -> None:
        """Release the lock, if it was acquired. If no node answers, it expires after its TTL."""
        self._run_cleanup(self._inner.release)

    def __enter__(self) -> int:
        return self.acquire()

    def __exit__(self, *_error: object) -> None:
        self.release()


class Election(_Contender["AsyncElection"]):
    """An election, made by `Client.election`: a `Lock` whose holder publishes a value."""

    @contextmanager
    def lead(self, value: Key) -> Iterator[int]:
        """Campaign, give the `with` block the fencing token, and resign at its end."""
        token = self.campaign(value)
        try:
            yield token
        finally:
            self.resign()

    def campaign(self, value: Key, timeout: float | None = None) -> int:
        """Wait until this candidate leads; like `Lock.acquire`."""
        return self._acquire(value, timeout)

    def resign(self) -> None:
        """Stop leading; like `Lock.release`."""
        self._run_cleanup(self._inner.resign)

    def proclaim(self, value: Key) -> None:
        """Publish another value. Raises `LeaseLost` unless this candidate leads."""
        self._run(self._inner.proclaim, value)

    def leader(self) -> Item | None:
        """Return the leader's `value`, with its token as `created`; None if nobody leads."""
        return self._run(self._inner.leader)

    def observe(self) -> Iterator[Item | None]:
        """Yield what `leader` returns: at once, and after each change."""
        changes = self._inner.observe()
        while True:
            yield self._run(changes.__anext__)
