"""A fair read-write lock, which admits one writer or any number of readers.

    lock = ReadWriteLock(kv, "index")
    with lock.read():
        search()
    with lock.write():
        rebuild()

`waiting_line.py` has the algorithm.
"""

from collections.abc import Callable

from dkv.client import AsyncClient, Client
from dkv.recipes.base import Key, name_prefix, require_async_client, to_text
from dkv.recipes.blocking import get_background
from dkv.recipes.shared_lock import AsyncSharedLock, LockOptions, SharedLock
from dkv.recipes.waiting_line import AdmissionRule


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
        on_lost: Called with the read or write lock, in the event loop, if a permit is lost.

    Raises:
        Invalid: `name` is empty, or `timeout` is negative.
    """

    def __init__(
        self,
        kv: AsyncClient,
        name: Key,
        *,
        ttl: float = 10.0,
        timeout: float | None = None,
        on_lost: Callable[[AsyncSharedLock], object] | None = None,
    ) -> None:
        require_async_client(kv, self)
        self._kv = kv
        self._prefix = name_prefix(name)
        self._options = LockOptions(ttl, timeout, on_lost)

    def read(self) -> AsyncSharedLock:
        """Create a lock that excludes writers.

        Returns:
            A new lock, which is not acquired yet.
        """
        return AsyncSharedLock(self._kv, _build_read_rule(self._prefix), self._options)

    def write(self) -> AsyncSharedLock:
        """Create a lock that excludes readers and other writers.

        Returns:
            A new lock, which is not acquired yet.
        """
        return AsyncSharedLock(self._kv, _build_write_rule(self._prefix), self._options)


class ReadWriteLock:
    """Admits one writer or any number of readers, in order of arrival.

    A reader waits behind a waiting writer, so neither kind starves. The lock is not reentrant and
    cannot be upgraded: a holder that acquires it again may wait for itself.

    Args:
        kv: The client.
        name: The lock's name. Its keys are stored under `name/.rwlock/`.
        ttl: Seconds after which a holder or waiter that has died is removed.
        timeout: Seconds to wait for a permit. None waits forever, and 0 tries once.
        on_lost: Called with the read or write lock, on a new thread, if a permit is lost.

    Raises:
        Invalid: `name` is empty, or `timeout` is negative.
    """

    def __init__(
        self,
        kv: Client,
        name: Key,
        *,
        ttl: float = 10.0,
        timeout: float | None = None,
        on_lost: Callable[[SharedLock], object] | None = None,
    ) -> None:
        self._background = get_background(kv, self)
        self._prefix = name_prefix(name)
        self._options = LockOptions(ttl, timeout, on_lost)

    def read(self) -> SharedLock:
        """Create a lock that excludes writers.

        Returns:
            A new lock, which is not acquired yet.
        """
        return SharedLock(self._background, _build_read_rule(self._prefix), self._options)

    def write(self) -> SharedLock:
        """Create a lock that excludes readers and other writers.

        Returns:
            A new lock, which is not acquired yet.
        """
        return SharedLock(self._background, _build_write_rule(self._prefix), self._options)
