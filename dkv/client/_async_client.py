"""The asyncio client.

`_async_methods.py` defines most of its methods. `_loop_driver.py` executes their calls on an
`Engine`. This module adds watches, leases, locks and elections.
"""

import asyncio
import inspect
from collections.abc import Callable, Coroutine, Iterable, Sequence
from contextlib import AbstractContextManager, suppress
from contextvars import Context
from functools import partial
from typing import Any, Self

from dkv._compat.forks import notice_fork
from dkv._errors import RequestError
from dkv._text.escaping import quote_key
from dkv.client._async_methods import AsyncMethods
from dkv.client._config.credentials import FilePath
from dkv.client._connection_state import ConnectionListener, ConnectionState
from dkv.client._engine import calls
from dkv.client._engine.calls import CallSpec, HasId, Key, as_bytes
from dkv.client._engine.core import Engine, closed_error
from dkv.client._engine.early_read import EarlyRead
from dkv.client._lease import AsyncLease
from dkv.client._locks.lease import LockSpec
from dkv.client._locks.lock import AsyncElection, AsyncLock
from dkv.client._locks.lock_permit import AsyncLeaderPermit
from dkv.client._locks.permit import AsyncPermit
from dkv.client._loop_driver import LoopDriver
from dkv.client._watch import AsyncWatch, SharedPolls

# The event loop holds only weak references to tasks.
_listener_tasks: set[asyncio.Future[object]] = set()


class AsyncClient(AsyncMethods):
    """An asyncio client for a dkv cluster.

    It has the methods and errors of `Client`, except that `asyncio.gather` replaces `pipeline()`.
    It can be used in one event loop at a time. Another loop can use it once the first is closed, or
    in the same thread, has stopped. Until then, calls from that loop raise `Rejected`.

    Calls that start in the same loop iteration are batched into shared messages, which is much
    cheaper than separate calls. You may start any number of calls. At most 1,024 writes are in
    flight; the others wait in the client.

    A cancelled call may still be executed. The client stops retrying it, unless it shares a message
    with other writes that must be retried. `release`, `resign`, `revoke` and `close` continue even
    if their caller is cancelled.

    Args:
        endpoints: Node addresses as host:port, in a list or a comma-separated string. They
            override the bundle's endpoints.
        bundle: The path or contents of a file that combines certificate, key, trust file and
            endpoints. `dkvctl certs client NAME --bundle FILE` creates it.
        cert: The path of the client certificate, if there is no bundle.
        key: The path of the certificate's secret key.
        cacert: The path of the trust file, which identifies the cluster's servers.
        insecure: Connect without certificates, to a cluster that runs without security.
        timeout: Seconds allowed for each request, including retries. A method's own `timeout`
            overrides it.
        consistency: The default for reads: "linearizable", or "serializable", which lets any node
            respond from its own, possibly stale, state.
        pin: Use only the given endpoints. Otherwise the client discovers all members, sends
            writes, watches and unbatched linearizable reads to the leader, and spreads other reads
            over all nodes.
        passphrase: The passphrase, if the secret key is encrypted.

    Raises:
        Misconfigured: The endpoints or credentials are missing or invalid.
        CertificateError: A certificate or key is invalid.
    """

    _driver_class = LoopDriver

    def __init__(
        self,
        endpoints: str | Iterable[str] | None = None,
        *,
        bundle: FilePath | bytes | None = None,
        cert: FilePath | None = None,
        key: FilePath | None = None,
        cacert: FilePath | None = None,
        insecure: bool = False,
        timeout: float = 5.0,
        consistency: str = "linearizable",
        pin: bool = False,
        passphrase: str | None = None,
    ) -> None:
        timeout = calls.as_seconds("timeout", timeout)
        engine = Engine(endpoints, cert, key, cacert, insecure, pin, passphrase, bundle=bundle)
        self._attach_engine(engine, timeout, consistency)

    @classmethod
    def _from_engine(cls, engine: Engine, timeout: float, consistency: str) -> Self:
        client = cls.__new__(cls)
        client._attach_engine(engine, timeout, consistency)
        return client

    def _attach_engine(self, engine: Engine, timeout: float, consistency: str) -> None:
        self.consistency = consistency
        self._engine = engine
        self._driver = self._driver_class(engine, timeout)
        # Watches fetch their events by long polling. Watches of the same keys share a poll.
        self._polls = SharedPolls(self._driver)

    @property
    def timeout(self) -> float:
        """Seconds allowed for each request, including retries."""
        return self._driver.timeout

    @timeout.setter
    def timeout(self, seconds: float) -> None:
        self._driver.timeout = seconds

    def _call[T](
        self, request: CallSpec[T], timeout: float | None = None
    ) -> Coroutine[Any, Any, T]:
        return self._driver.call(request, timeout)

    def _send_early(self, request: CallSpec[Any]) -> AbstractContextManager[EarlyRead]:
        return self._driver.send_early(request)

    async def _call_batch[T](
        self, requests: Sequence[CallSpec[T]], timeout: float | None
    ) -> Sequence[T | RequestError]:
        return await asyncio.gather(*(self._try_call(request, timeout) for request in requests))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self.close()

    def watch(
        self,
        key: Key | None = None,
        *,
        prefix: Key | None = None,
        revision: int = 0,
        cursor: bytes = b"",
        initial: bool = False,
        prev_kv: bool = False,
        only: str | None = None,
        progress: bool = False,
        timeout: float | None = None,
    ) -> AsyncWatch:
        """Watch a key or a prefix. Every change is delivered exactly once, in order.

        Args:
            key: The key to watch. Pass either this or `prefix`.
            prefix: The prefix to watch. An empty prefix watches the entire store.
            revision: Start at this revision instead of now. It excludes `cursor` and `initial`.
            cursor: Resume from the `cursor` of an earlier watch.
            initial: First deliver the current keys as "put" events, or "progress" if there are
                none. If compaction causes changes to be missed, deliver a "reset" event and the
                current keys again, instead of raising `Compacted`.
            prev_kv: Include the key's previous item in each event.
            only: Deliver only "puts" or only "deletes".
            progress: Deliver a "progress" event at the start, and after up to 5 s without changes.
            timeout: Seconds allowed for each request that starts the watch. Default: the client's.
                To limit the wait for an event, use the watch's `next` method.

        Returns:
            A watch that starts when it is awaited, entered with `async with`, or first read.

        Raises:
            Invalid: The arguments contradict each other.
        """
        return AsyncWatch(
            self,
            self._polls,
            key,
            prefix=prefix,
            revision=revision,
            cursor=cursor,
            initial=initial,
            prev_kv=prev_kv,
            only=only,
            progress=progress,
            timeout=timeout,
        )

    def lease(
        self,
        ttl: float = 10.0,
        *,
        on_lost: Callable[[AsyncLease], object] | None = None,
        existing: int = 0,
        timeout: float | None = None,
    ) -> AsyncLease:
        """Create a lease that is renewed until it is revoked or the client is closed.

        Args:
            ttl: The time to live, in seconds. The cluster raises it to at least 2.
            on_lost: Called once with the lease, in the event loop, if the lease is lost.
            existing: The id of a lease to renew instead of granting a new lease. If that lease no
                longer exists, awaiting the result raises `LeaseLost`.
            timeout: Seconds allowed for the request that grants the lease. Default: the client's.

        Returns:
            A lease that is granted when it is awaited or entered with `async with`.

        Raises:
            Invalid: `ttl` is out of range.
        """
        return AsyncLease(self, self._driver, ttl, on_lost, existing, timeout)

    async def lease_revoke(self, lease: HasId | int, *, timeout: float | None = None) -> int:
        """Revoke a lease and delete its keys. This continues even if the caller is cancelled.

        Args:
            lease: The lease or its id.
            timeout: Seconds allowed for the request, including retries. Default: the client's.

        Returns:
            The number of deleted keys.

        Raises:
            Rejected: The lease does not exist (code `LEASE_NOT_FOUND`).
        """
        request = calls.lease_revoke(lease)
        if timeout is not None:
            request = request.with_timeout(timeout)
        future = self._driver.start_cleanup(request)
        await asyncio.wait([future])
        return request.parse(future.result())

    def lock(
        self,
        name: Key,
        *,
        ttl: float = 10.0,
        timeout: float | None = None,
        value: Key | None = None,
        on_lost: Callable[[AsyncPermit], object] | None = None,
    ) -> AsyncLock:
        """Create a distributed lock.

        Args:
            name: The lock's name. Its keys are stored under `name/`.
            ttl: Seconds after which the lock is released if its holder dies.
            timeout: Seconds to wait for the lock, after which a `with` statement raises
                `LockTimeout` and `acquire` returns None. 0 tries once. Default: forever.
            value: Tells others who holds the lock. Default: this host's name and the process id.
            on_lost: Called with the permit, in the event loop, if the lock is lost.

        Returns:
            The lock, which is not acquired yet.

        Raises:
            Invalid: `name` is empty, or `ttl` or `timeout` is out of range.
        """
        return AsyncLock(self._lock_spec("lock", name, ttl), timeout, value, on_lost)

    def election(
        self,
        name: Key,
        *,
        ttl: float = 10.0,
        on_lost: Callable[[AsyncLeaderPermit], object] | None = None,
    ) -> AsyncElection:
        """Create a handle for campaigning in a leader election, or for observing it.

        Args:
            name: The election's name. Its keys are stored under `name/`.
            ttl: Seconds after which the leadership is released if the leader dies.
            on_lost: Called with the permit, in the event loop, if the leadership is lost.

        Returns:
            The election, which this client has not joined yet.

        Raises:
            Invalid: `name` is empty, or `ttl` is out of range.
        """
        return AsyncElection(self._lock_spec("leadership of", name, ttl), on_lost)

    def _lock_spec(self, subject: str, name: Key, ttl: float) -> LockSpec:
        name = as_bytes(name)
        return LockSpec(self, self._driver, self._polls, name, ttl, f"{subject} {quote_key(name)}")

    @property
    def connection_state(self) -> ConnectionState:
        """Whether the cluster is available, as far as the client knows. This sends no request.

        A client without recent calls, a waiting watch, a lease or a listener reports `IDLE`.
        """
        notice_fork()
        return self._engine.monitor.state

    def add_connection_listener(self, listener: Callable[[ConnectionState], object]) -> None:
        """Call a function whenever `connection_state` changes.

        While it has a listener, the client connects and checks the cluster even without calls.
        If no event loop is running yet, that begins with the first call.

        Args:
            listener: Called with the new state, in the event loop, which it must not block. A
                coroutine function runs as a task. It may use the client. Exceptions go to the
                loop's exception handler. A listener that is added twice is called once.

        Raises:
            TypeError: `listener` is not callable.
            Rejected: The client is closed, or another event loop is using it.
        """
        if not callable(listener):
            raise TypeError(f"`listener` must be callable, not {listener!r}")
        if self._engine.is_closed:
            raise closed_error()
        with suppress(RuntimeError):  # No event loop is running.
            self._driver.claim_loop()
        self._engine.monitor.listeners[listener] = partial(_notify_soon, listener)
        with suppress(RuntimeError):
            self._driver.connect()

    def remove_connection_listener(self, listener: Callable[[ConnectionState], object]) -> None:
        """Stop notifying a listener. It still receives the changes that have already occurred.

        Args:
            listener: The function. Nothing happens if it is not a listener.
        """
        self._engine.monitor.listeners.pop(listener, None)

    async def close(self) -> None:
        """Close the session and the connections.

        Pending and later calls fail. Leases and locks that are still held are lost, and expire
        after their TTL. A second call only waits for the first to finish.

        Raises:
            Rejected: Another event loop is using the client, which stays open.
        """
        await self._driver.close()


def _notify_soon(listener: ConnectionListener, state: ConnectionState) -> None:
    """Schedule a listener, outside the context of the call that happened to notice the change."""
    asyncio.get_running_loop().call_soon(_notify, listener, state, context=Context())


def _notify(listener: ConnectionListener, state: ConnectionState) -> None:
    if inspect.isawaitable(result := listener(state)):
        task = asyncio.ensure_future(result)
        _listener_tasks.add(task)
        task.add_done_callback(_listener_tasks.discard)
