"""Locks, elections and their permits for the synchronous client.

Each class delegates to its asynchronous counterpart on the client's background thread.
"""

import threading
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Protocol, Self

from dkv._compat.gevent import LossEvent, callback_starter
from dkv._protocol.results import Item
from dkv.client._concurrency.block_slot import Block, BlockSlot
from dkv.client._engine.calls import Key, check_on_lost
from dkv.client._locks.guard import guard
from dkv.client._locks.misuse import NotAPermit
from dkv.client._txn import Compare
lazy from dkv.client._locks.lock import AsyncElection, AsyncLeaderChanges, AsyncLock
lazy from dkv.client._locks.lock_permit import AsyncLeaderPermit
lazy from dkv.client._locks.permit import AsyncBaseLock, AsyncPermit


class _Runner(Protocol):
    """The part of a `BackgroundRunner` that locks use. That class depends on this package."""

    def run[T](self, work: Callable[[], Awaitable[T]]) -> T: ...

    def run_cleanup(self, work: Callable[[], Awaitable[None]]) -> None: ...


class Permit:
    """One acquisition of a lock, semaphore or read-write lock, and the only means to release it.

    Any thread may use it. Once released or lost, it is never held again.

    It is also a context manager. Leaving the block releases the permit, and raises `LeaseLost` if
    it was lost, unless the block has called `release`. If the block itself raises an exception,
    that exception propagates with a note about the loss.

    A paused process cannot know that it has lost a lock. The protected resource must therefore
    reject any token below the highest token that it has seen.

    Attributes:
        token: The fencing token, which exceeds those of all earlier permits. It never changes.
        lost: A `threading.Event` that is set when the permit is lost.
    """

    def __init__(self, background: _Runner, inner: AsyncPermit) -> None:
        self.token = inner.token
        self.lost: threading.Event = LossEvent()
        self._background = background
        self._inner = inner

    @property
    def remaining(self) -> float:
        """Seconds for which the permit is guaranteed not to expire, or 0 if it is not held."""
        return self._inner.remaining

    @property
    def held(self) -> Compare:
        """A transaction condition that is true only while the permit is held.

        Use it to fence writes to dkv itself, as in `kv.txn([permit.held], [...])`. It expands to
        at most three compares, which count toward the limit of 128 per transaction.

        If others write to a lock's key twice and keep its lease, it can be false for the real
        holder. `check` tells whether the lock is really lost.

        Raises:
            LeaseLost: The permit belongs to the parent process.
        """
        return self._inner.held

    def check(self) -> None:
        """Check that the permit is held, without contacting the cluster.

        Raises:
            LeaseLost: It was lost or released, or belongs to the parent process.
        """
        self._inner.check()

    def release(self) -> None:
        """Release the permit. A second call, or a call in a forked child, does nothing.

        If the cluster is unreachable, nothing is raised, and the permit expires after its TTL.
        """
        self._background.run_cleanup(self._inner.release)

    def __enter__(self) -> Self:
        if not self.remaining:
            self.release()
            self.check()
        return self

    def __exit__(self, _type: object, error: BaseException | None, _trace: object) -> None:
        self._background.run_cleanup(self._inner._leave_block)
        self._inner._raise_loss(error)


class LeaderPermit(Permit):
    """The `Permit` of an election's leader. Releasing it resigns the leadership."""

    _inner: AsyncLeaderPermit

    def proclaim(self, value: Key, *, timeout: float | None = None) -> None:
        """Publish a new value without giving up the leadership.

        Args:
            value: The new value.
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Raises:
            LeaseLost: The leadership is over.
        """
        self._background.run(partial(self._inner.proclaim, value, timeout=timeout))


def _acquire[PermitT: Permit](
    background: _Runner,
    kind: type[PermitT],
    acquire_inner: Callable[[], Awaitable[AsyncPermit | None]],
    on_lost: Callable[[PermitT], object] | None,
) -> PermitT | None:
    """Run an asynchronous acquisition, and wrap its permit."""
    # Decide here, on the caller's thread, whether `on_lost` gets a thread or a gevent greenlet.
    start_callback = callback_starter()
    permit: PermitT | None = None

    def report_loss(_inner: object) -> None:
        assert permit is not None
        permit.lost.set()
        # The callback may block or use the client, so it must not run on the background thread.
        if on_lost is not None:
            start_callback(partial(on_lost, permit))

    async def acquire() -> None:
        nonlocal permit
        if inner := await acquire_inner():
            permit = kind(background, inner)
            inner._hand_out(report_loss)

    try:
        background.run(acquire)
    except BaseException:
        # Ctrl-C may arrive just after the background thread has succeeded. The caller would never
        # learn of the permit, and that thread would renew it forever.
        if permit is not None:
            permit.release()
        raise
    return permit


class BaseLock(NotAPermit):
    """The methods of a `Lock`, of a `Semaphore`, and of each side of a `ReadWriteLock`.

    Each acquisition returns its own `Permit`, so threads may share the object. Waiters are served
    in order of arrival. It is not reentrant: a holder that acquires it again may wait for itself.

    A waiter that gives up or is cancelled leaves the line. One that loses its lease moves to the
    back, and so does a lock's waiter whose key is deleted or detached from its lease.

    `with lock:` is short for `with lock.hold():`, for an object that is not shared. It raises
    `Invalid` while another `with lock:` is using the same object.
    """

    def __init__(
        self,
        background: _Runner,
        inner: AsyncBaseLock,
        on_lost: Callable[[Permit], object] | None,
    ) -> None:
        check_on_lost(on_lost)
        self._background = background
        self._inner = inner
        self._on_lost = on_lost
        self._slot: BlockSlot[Permit] = BlockSlot(inner._description)

    def acquire(self, timeout: float | None = None) -> Permit | None:
        """Wait for a permit.

        Args:
            timeout: Seconds to wait, where 0 tries once. Default: the object's `timeout`.

        Returns:
            The permit, which the caller must release, or None if the timeout expired.

        Raises:
            Unavailable: No node responded to the first attempt, and this object has never reached
                the cluster. In all other outages the method keeps waiting.
            Invalid: `timeout` is negative.
        """
        acquire_inner = partial(self._inner.acquire, timeout)
        return _acquire(self._background, Permit, acquire_inner, self._on_lost)

    @guard
    def hold(self, timeout: float | None = None) -> Iterator[Permit]:
        """Hold a permit for one `with` block. Any number of threads may do so at once.

        The result also works as a decorator, but before Python 3.15 not on a generator function.

        Args:
            timeout: Seconds to wait, where 0 tries once. Default: the object's `timeout`.

        Yields:
            The permit.

        Raises:
            LockTimeout: The timeout expired.
            LeaseLost: The permit was lost before the block finished.
            TypeError: The result decorates an asynchronous function, or a generator function
                whose body it cannot protect.
        """
        with self._require_permit(timeout) as permit:
            yield permit

    def locked(self, *, timeout: float | None = None) -> bool:
        """Ask the cluster whether `acquire` would have to wait.

        Args:
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Returns:
            Whether the holders, in any process, leave no room, or others are already waiting.
        """
        return self._background.run(partial(self._inner.locked, timeout=timeout))

    def __enter__(self) -> Permit:
        block: Block[Permit] = Block()
        try:
            self._slot.occupy(block)
            block.permit = self._require_permit()
        except BaseException:
            self._slot.vacate(block)
            raise
        return block.permit

    def __exit__(self, error_type: object, error: BaseException | None, trace: object) -> None:
        if permit := self._slot.pop_permit():
            permit.__exit__(error_type, error, trace)

    def _require_permit(self, timeout: float | None = None) -> Permit:
        if (permit := self.acquire(timeout)) is None:
            raise self._inner._timeout_error(timeout)
        return permit


class Lock(BaseLock):
    """A distributed lock, returned by `Client.lock`: a `BaseLock` with one holder at a time."""

    _inner: AsyncLock

    def holder(self, *, timeout: float | None = None) -> Item | None:
        """Ask the cluster who holds the lock.

        Args:
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Returns:
            The holder's item, or None if the lock is free. Its `text` describes the holder, and
            its `create_revision` is the fencing token.
        """
        return self._background.run(partial(self._inner.holder, timeout=timeout))


class Election:
    """A leader election, returned by `Client.election`: a lock whose holder publishes a value."""

    def __init__(
        self,
        background: _Runner,
        inner: AsyncElection,
        on_lost: Callable[[LeaderPermit], object] | None,
    ) -> None:
        check_on_lost(on_lost)
        self._background = background
        self._inner = inner
        self._on_lost = on_lost

    @guard
    def lead(self, value: Key) -> Iterator[LeaderPermit]:
        """Return a context manager that calls `campaign` on entry and resigns on exit.

        Unlike with a lock, leaving the block raises nothing if the leadership was lost, because
        that is how a leader's work normally stops. Call `check` in the block if you need an error.

        Args:
            value: The value to publish as the leader.

        Yields:
            The permit.

        Raises:
            TypeError: The result decorates an asynchronous function, or a generator function
                whose body it cannot protect.
        """
        permit = self.campaign(value)
        assert permit is not None
        try:
            yield permit
        finally:
            permit.release()

    def campaign(self, value: Key, timeout: float | None = None) -> LeaderPermit | None:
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
        acquire_inner = partial(self._inner.campaign, value, timeout)
        return _acquire(self._background, LeaderPermit, acquire_inner, self._on_lost)

    def leader(self, *, timeout: float | None = None) -> Item | None:
        """Look up the current leader.

        Args:
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Returns:
            The leader's item, or None if there is no leader. Its `value` is the published value,
            and its `create_revision` is the fencing token.
        """
        return self._background.run(partial(self._inner.leader, timeout=timeout))

    def observe(self) -> Iterator[Item | None]:
        """Follow changes of the leader and of its value.

        Returns:
            An iterator over the result of `leader`, first immediately and then after each change.
            It continues after an interrupted wait, until you call its `close`.
        """
        return _LeaderChanges(self._background, self._inner._observe())


class _LeaderChanges(Iterator[Item | None]):
    """The result of `observe`. Unlike a generator, it is not finished by a signal's exception."""

    def __init__(self, background: _Runner, inner: AsyncLeaderChanges) -> None:
        self._background = background
        self._inner = inner

    def __next__(self) -> Item | None:
        if not self._background.run(self._inner.wait):
            raise StopIteration
        # The leader is taken on this thread, so that an interruption cannot lose it.
        return self._inner.pending.popleft()

    def close(self) -> None:
        """Stop the iteration."""
        self._background.run_cleanup(self._inner.aclose)
