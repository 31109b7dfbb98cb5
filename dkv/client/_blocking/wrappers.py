"""Watches and leases for the synchronous client.

Each class delegates to its asynchronous counterpart on the client's background thread.
"""

import threading
from collections.abc import Callable
from functools import partial
from typing import Any, Self

from dkv._compat.gevent import LossEvent, callback_starter
from dkv._errors import DkvError
from dkv.client._engine.calls import check_on_lost
from dkv.client._results import Event
lazy from dkv.client._blocking.background_thread import BackgroundRunner
lazy from dkv.client._lease import AsyncLease
lazy from dkv.client._watch import AsyncWatch


class Watch:
    """An iterator of events, returned by `Client.watch`.

    It waits through outages of any length. Iterating raises the same errors as `next`.
    """

    def __init__(self, background: BackgroundRunner, inner: AsyncWatch) -> None:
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
        return self._take(self._inner._pop, timeout)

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
        return self._take(self._inner._pop_all, timeout)

    def _take[T](self, pop: Callable[[], T], timeout: float | None) -> T:
        # Events are taken on this thread, so that an interruption cannot lose them. Another thread
        # may take them first, which must not look like the end of the watch.
        while not (events := pop()):
            if not self._run(self._inner._wait, timeout):
                return pop()
        return events

    def close(self) -> None:
        """Stop the iteration, even in another thread, and cancel the long poll on the node."""
        self._run_cleanup(self._inner.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()


class Lease:
    """A lease that the client renews in the background, returned by `Client.lease`.

    Leaving its `with` block revokes it.

    Attributes:
        lost: A `threading.Event`. It is set when the cluster reports that the lease is gone, or
            when 90 % of the TTL has passed since the last acknowledged renewal was sent.
    """

    def __init__(
        self,
        background: BackgroundRunner,
        create_inner: Callable[[Callable[[Any], None]], AsyncLease],
        on_lost: Callable[[Any], object] | None,
    ) -> None:
        check_on_lost(on_lost)
        self.lost: threading.Event = LossEvent()
        self._run = background.run
        self._run_cleanup = background.run_cleanup
        self._on_lost = on_lost
        # Decide here, on the caller's thread, whether `on_lost` gets a thread or a gevent greenlet.
        self._start_callback = callback_starter()
        self._inner = create_inner(self._mark_lost)

    @property
    def remaining(self) -> float:
        """Seconds for which the lease is guaranteed not to expire, or 0 if it is not held."""
        return self._inner.remaining

    def check(self) -> None:
        """Check that the lease is held, without contacting the cluster.

        Raises:
            LeaseLost: It is not held.
        """
        self._inner.check()

    def _mark_lost(self, _inner: object) -> None:
        self.lost.set()
        # The callback may block or use the client, so it must not run on the background thread.
        if self._on_lost is not None:
            self._start_callback(partial(self._on_lost, self))

    def _begin(self) -> Self:
        try:
            self._run(self._inner.__aenter__)
        except DkvError:
            raise
        except BaseException:
            # Ctrl-C may arrive just after the background thread has acquired the lease. The caller
            # would never learn of it, and that thread would renew it forever.
            self._run_cleanup(self._inner._abandon)
            raise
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
