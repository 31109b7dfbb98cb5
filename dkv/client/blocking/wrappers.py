"""Watches, leases, locks and elections for the synchronous client.

Each class delegates to its asynchronous counterpart on the client's background thread.
"""

import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, Self, TypeVar

from dkv.client.concurrency.gevent_compat import SharedEvent, callback_starter
from dkv.client.engine.calls import Key, check_on_lost
from dkv.client.results import Event
from dkv.client.txn import Compare
from dkv.errors import DkvError
from dkv.protocol.results import Item

if TYPE_CHECKING:
    from dkv.client.blocking.background_thread import BackgroundRunner
    from dkv.client.lease import AsyncLease
    from dkv.client.lock import AsyncElection, AsyncLock
    from dkv.client.watch import AsyncWatch

InnerT = TypeVar("InnerT", bound="AsyncLease | AsyncLock | AsyncElection")
ContenderT = TypeVar("ContenderT", bound="AsyncLock | AsyncElection")


class Watch:
    """An iterator of events, returned by `Client.watch`.

    It waits through outages of any length. Iterating raises the same errors as `next`.
    """

    def __init__(self, background: "BackgroundRunner", inner: "AsyncWatch") -> None:
        self._run = background.run
        self._run_cleanup = background.run_cleanup
        self._inner = background.run(inner.__aenter__)

    @property
    def cursor(self) -> bytes:
        """The position after the last returned event.

        Pass it to `Client.watch` to resume, even in another process. With the option `initial`, a
        watch first delivers the existing keys. A cursor from the middle of these resumes with a
        "reset" event, after which all keys are delivered again.
        """
        return self._inner.cursor

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Event:
        event = self.next()
        if event is None:
            raise StopIteration
        return event

    def next(self, timeout: float | None = None) -> Event | None:
        """Wait for the next event.

        Args:
            timeout: Seconds to wait, or None to wait forever.

        Returns:
            The event, or None if the timeout expired or the watch is closed.

        Raises:
            Compacted: Undelivered changes were compacted, and the watch lacks the option `initial`.
            Denied: The client may not read the watched keys.
        """
        if not self._inner._events:
            self._run(self._inner._wait, timeout)
        return self._inner._pop()

    def batch(self, timeout: float | None = None) -> list[Event]:
        """Wait for events, and return all that have arrived.

        Args:
            timeout: Seconds to wait, or None to wait forever.

        Returns:
            The events of complete revisions, in order. The list is empty if the timeout expired or
            the watch is closed.

        Raises:
            Compacted: Undelivered changes were compacted, and the watch lacks the option `initial`.
            Denied: The client may not read the watched keys.
        """
        if not self._inner._events:
            self._run(self._inner._wait, timeout)
        return self._inner._pop_all()

    def close(self) -> None:
        """Stop the iteration, even in another thread, and cancel the long poll on the node."""
        self._run_cleanup(self._inner.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()


class _Holder(Generic[InnerT]):
    """The base class of the objects that hold a lease: leases, locks and elections.

    Args:
        background: Runs the coroutines.
        create_inner: Takes an `on_lost` callback, and returns the asynchronous counterpart.
        on_lost: The application's callback.
    """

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

    @property
    def remaining(self) -> float:
        """Seconds for which the lease is guaranteed not to expire, or 0 if it is not held."""
        return self._inner.remaining

    def check(self) -> None:
        """Check that the lease or lock is held, without contacting the cluster.

        Raises:
            LeaseLost: It is not held.
        """
        self._inner.check()

    def _mark_lost(self, _inner: object) -> None:
        self.lost.set()
        # The callback may block or use the client, so it must not run on the background thread.
        if self._on_lost is not None:
            self._start_callback(partial(self._on_lost, self))

    @contextmanager
    def _undo_on_interrupt(self, undo: Callable[[], Awaitable[None]]) -> Iterator[None]:
        """Wrap an acquisition, and run `undo` if the caller is interrupted.

        Ctrl-C may arrive just after the background thread has acquired the lease. The caller would
        never learn of it, and that thread would renew it forever.
        """
        # Decide here, on the caller's thread, whether `on_lost` gets a thread or a gevent greenlet.
        self._start_callback = callback_starter()
        try:
            yield
        except DkvError:
            raise
        except BaseException:
            self._run_cleanup(undo)
            raise


class Lease(_Holder["AsyncLease"]):
    """A lease that the client renews in the background, returned by `Client.lease`.

    Leaving its `with` block revokes it.

    Attributes:
        lost: A `threading.Event`. It is set when the cluster reports that the lease is gone, or
            when 90 % of the TTL has passed since the last acknowledged renewal was sent.
    """

    def _begin(self) -> Self:
        with self._undo_on_interrupt(self._inner._abandon):
            self._run(self._inner.__aenter__)
        return self

    @property
    def id(self) -> int:
        """The lease id."""
        return self._inner.id

    @property
    def ttl(self) -> float:
        """The granted time to live, in seconds."""
        return self._inner.ttl

    def revoke(self) -> None:
        """Revoke the lease and delete its keys.

        If the cluster is unreachable, nothing is raised, and the lease expires after its TTL.
        """
        self._run_cleanup(self._inner.revoke)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.revoke()


class _Contender(_Holder[ContenderT]):
    """The base class of locks and elections."""

    @property
    def token(self) -> int:
        """The fencing token, which exceeds all earlier holders' tokens, or 0 if not held."""
        return self._inner.token

    @property
    def held(self) -> Compare:
        """A transaction condition that is true only while this object holds the lock.

        Use it to fence writes to dkv itself, as in `kv.txn([lock.held], [...])`. It expands to
        three compares, which count toward the limit of 128 per transaction.

        Raises:
            LeaseLost: The lock was not acquired, or was released.
        """
        return self._inner.held

    def _acquire(self, wait_for_token: Callable[[], Awaitable[int]]) -> int:
        async def acquire() -> int:
            # The background thread may still be reporting that the previous acquisition was lost.
            # Clear `lost` on that same thread, so that the old report cannot set it again.
            self.lost.clear()
            return await wait_for_token()

        with self._undo_on_interrupt(self._inner._release):
            return self._run(acquire)


class Lock(_Contender["AsyncLock"]):
    """A distributed lock, returned by `Client.lock`.

    Use it in a `with` statement, which yields the fencing token. Waiters acquire the lock in order
    of arrival. Each object is one contender, and is not reentrant.

    Entering the block raises `LockTimeout` if the lock's `timeout` expires. Leaving it raises
    `LeaseLost` if the lock was lost, unless the block has called `release`. If the block itself
    raises an exception, that exception propagates with a note about the loss.

    A paused process cannot know that it has lost the lock. The protected resource must therefore
    reject any token below the highest token that it has seen.

    Attributes:
        lost: A `threading.Event` that is set when the lock is lost.
    """

    def acquire(self, timeout: float | None = None) -> int:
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
        return self._acquire(partial(self._inner.acquire, timeout))

    def release(self) -> None:
        """Release the lock, if it was acquired.

        If the cluster is unreachable, nothing is raised, and the lock expires after its TTL.
        """
        self._run_cleanup(self._inner.release)

    def locked(self, *, timeout: float | None = None) -> bool:
        """Ask the cluster whether anyone holds the lock.

        To find out whether this object holds it, use `token` or `check`.

        Args:
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Returns:
            Whether the lock has a holder, in this process or any other.
        """
        return self._run(partial(self._inner.locked, timeout=timeout))

    def holder(self, *, timeout: float | None = None) -> Item | None:
        """Ask the cluster who holds the lock.

        Args:
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Returns:
            The holder's item, or None if the lock is free. Its `text` describes the holder, and
            its `create_revision` is the fencing token.
        """
        return self._run(partial(self._inner.holder, timeout=timeout))

    def __enter__(self) -> int:
        return self._acquire(self._inner.__aenter__)

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        self._run_cleanup(self._inner._leave_block)
        self._inner._report_loss(error)


class Election(_Contender["AsyncElection"]):
    """A leader election, returned by `Client.election`: a lock whose holder publishes a value.

    Attributes:
        lost: A `threading.Event` that is set when the leadership is lost.
    """

    @contextmanager
    def lead(self, value: Key) -> Iterator[int]:
        """Return a context manager that calls `campaign` on entry and `resign` on exit.

        Unlike with a lock, leaving the block raises nothing if the leadership was lost, because
        that is how a leader's work normally stops. Call `check` in the block if you need an error.

        Args:
            value: The value to publish as the leader.

        Yields:
            The fencing token.
        """
        token = self.campaign(value)
        try:
            yield token
        finally:
            self.resign()

    def campaign(self, value: Key, timeout: float | None = None) -> int:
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
        return self._acquire(partial(self._inner.campaign, value, timeout))

    def resign(self) -> None:
        """Give up the leadership. This behaves like `Lock.release`."""
        self._run_cleanup(self._inner.resign)

    def proclaim(self, value: Key, *, timeout: float | None = None) -> None:
        """Publish a new value without giving up the leadership.

        Args:
            value: The new value.
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Raises:
            LeaseLost: This candidate is not the leader.
        """
        self._run(partial(self._inner.proclaim, value, timeout=timeout))

    def leader(self, *, timeout: float | None = None) -> Item | None:
        """Look up the current leader.

        Args:
            timeout: Seconds allowed for each request, including retries. Default: the client's.

        Returns:
            The leader's item, or None if there is no leader. Its `value` is the published value,
            and its `create_revision` is the fencing token.
        """
        return self._run(partial(self._inner.leader, timeout=timeout))

    def observe(self) -> Iterator[Item | None]:
        """Follow changes of the leader and of its value.

        Yields:
            The result of `leader`, first immediately and then after each change.
        """
        changes = self._inner.observe()
        while True:
            yield self._run(changes.__anext__)
