"""A fair read-write lock, which admits one writer or any number of readers.

    lock = ReadWriteLock(kv, "index")
    with lock.read():
        search()
    with lock.write():
        rebuild()

`_waiting_line.py` has the algorithm.
"""

from collections.abc import Callable
from functools import partial

from dkv.client import AsyncBaseLock, AsyncClient, AsyncPermit, BaseLock, Client, Permit
from dkv.recipes._base import Key, name_prefix, require_async_client, to_text
from dkv.recipes._blocking import get_background
from dkv.recipes._waiting_line import AdmissionRule, SharedLock


def _build_read_rule(prefix: bytes) -> AdmissionRule:
    description = f"read lock {to_text(prefix[:-1])!r}"
    return AdmissionRule(description, prefix + b".rwlock/", mode=b"read", conflicts_with=b"write")


def _build_write_rule(prefix: bytes) -> AdmissionRule:
    description = f"write lock {to_text(prefix[:-1])!r}"
    return AdmissionRule(description, prefix + b".rwlock/", mode=b"write")


class AsyncReadWriteLock:
    """The asynchronous version of `ReadWriteLock`.

    Args:
        kv: The client.
        name: The lock's name. Its keys are stored under `name/.rwlock/`.
        ttl: Seconds after which a holder or waiter that has died is removed.
        timeout: Seconds to wait for a permit. None waits forever, and 0 tries once.
        on_lost: Called with the permit, in the event loop, if it is lost.

    Raises:
        Invalid: `name` is empty, or `ttl` or `timeout` is out of range.
    """

    def __init__(
        self,
        kv: AsyncClient,
        name: Key,
        *,
        ttl: float = 10.0,
        timeout: float | None = None,
        on_lost: Callable[[AsyncPermit], object] | None = None,
    ) -> None:
        require_async_client(kv, self)
        self._prefix = name_prefix(name)
        self._create_lock = partial(SharedLock, kv, ttl=ttl, timeout=timeout, on_lost=on_lost)
        self.read()  # Raises if an argument is invalid.

    def read(self) -> AsyncBaseLock:
        """Create a lock that excludes writers.

        Returns:
            A new lock, which is not acquired yet.
        """
        return self._create_lock(_build_read_rule(self._prefix))

    def write(self) -> AsyncBaseLock:
        """Create a lock that excludes readers and other writers.

        Returns:
            A new lock, which is not acquired yet.
        """
        return self._create_lock(_build_write_rule(self._prefix))


class ReadWriteLock:
    """Admits one writer or any number of readers, in order of arrival.

    A reader waits behind a waiting writer, so neither kind starves. The lock is not reentrant and
    cannot be upgraded: a holder that acquires it again may wait for itself.

    A holder has the key `name/.rwlock/holders/read-LEASE` or `write-LEASE`, and any write to that
    key takes its permit away. The waiters are under `name/.rwlock/waiters/`, which the dashboard
    shows as a lock.

    Args:
        kv: The client.
        name: The lock's name. Its keys are stored under `name/.rwlock/`.
        ttl: Seconds after which a holder or waiter that has died is removed.
        timeout: Seconds to wait for a permit. None waits forever, and 0 tries once.
        on_lost: Called with the permit, on a new thread, if it is lost.

    Raises:
        Invalid: `name` is empty, or `ttl` or `timeout` is out of range.
    """

    def __init__(
        self,
        kv: Client,
        name: Key,
        *,
        ttl: float = 10.0,
        timeout: float | None = None,
        on_lost: Callable[[Permit], object] | None = None,
    ) -> None:
        self._background = get_background(kv, self)
        self._inner = AsyncReadWriteLock(self._background.kv, name, ttl=ttl, timeout=timeout)
        self._on_lost = on_lost
        self.read()  # Raises if `on_lost` is invalid.

    def read(self) -> BaseLock:
        """Create a lock that excludes writers.

        Returns:
            A new lock, which is not acquired yet.
        """
        return BaseLock(self._background, self._inner.read(), self._on_lost)

    def write(self) -> BaseLock:
        """Create a lock that excludes readers and other writers.

        Returns:
            A new lock, which is not acquired yet.
        """
        return BaseLock(self._background, self._inner.write(), self._on_lost)
