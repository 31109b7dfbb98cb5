"""The synchronous client.

Most of its methods are in `_blocking/methods.py`, which is generated from `_async_methods.py`.

A call blocks while it runs the `Engine`. Watches, leases and locks must also make progress between
calls, so they run on a background thread with its own `AsyncClient`.
"""

import inspect
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from copy import copy
from functools import partial
from typing import Any, Self

from dkv._compat.forks import notice_fork
from dkv._errors import RequestError
from dkv._security.certificate import CLIENT_ROLES
from dkv.client._blocking.methods import SyncMethods
from dkv.client._blocking.shared_engine import SharedEngine
from dkv.client._blocking.wrappers import Lease, Watch
from dkv.client._concurrency.callbacks import CallbackQueue
from dkv.client._config.credentials import FilePath
from dkv.client._connection_state import ConnectionState
from dkv.client._engine import calls
from dkv.client._engine.calls import CallSpec, Key
from dkv.client._engine.core import Engine, closed_error
from dkv.client._engine.early_read import EarlyRead
from dkv.client._engine.grouping import CallResult, DoneCallback
from dkv.client._locks.blocking import Election, LeaderPermit, Lock, Permit
from dkv.client._pipeline import Pipeline
from dkv.client._tracing import TRACING_API, active_spans
lazy from dkv.client._blocking.background_thread import BackgroundRunner


class Client(SyncMethods):
    """A thread-safe, blocking client for a dkv cluster.

    Without endpoints and credentials, the client finds its cluster as `dkvctl` does: from
    environment variables such as DKVCTL_BUNDLE, then from the current saved context, as in
    kubectl. If you pass any endpoint or credential, only the arguments are used.

    Keys and values are bytes, or text that is encoded as UTF-8. The client retries failed calls on
    other nodes until the timeout, and the cluster executes a retried write only once.

    In addition to the errors that each method lists, any call can raise:

    - `Unavailable` if no node could serve it before the timeout;
    - `Denied` if the certificate is not accepted or lacks a permission;
    - `Invalid` if an argument is malformed or exceeds a limit;
    - `Uncertain` if a write may or may not have been applied, or only in part.

    The first three are subclasses of `Rejected`, which means that the call had no effect.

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

    # The roles that the certificate may have.
    _roles: tuple[str, ...] = CLIENT_ROLES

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
        self.timeout = calls.as_seconds("timeout", timeout)
        self.consistency = consistency
        self._engine = Engine(
            endpoints, cert, key, cacert, insecure, pin, passphrase, self._roles, bundle
        )
        # The driver runs the engine on behalf of all threads that call this client.
        self._driver = SharedEngine(self._engine)
        # The runner is created on first use. Racing threads may each append one, but all of them
        # then use the first in the list, so no lock is needed.
        self._backgrounds: list[BackgroundRunner] = []
        self._last_leader = ""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def pipeline(self) -> Pipeline:
        """Start a batch of concurrent calls.

        Returns:
            A pipeline, usually for use in a `with` block.
        """
        driver = self._driver.for_pipeline()
        begin = partial(self._begin, driver)
        if spans := active_spans():
            return Pipeline(*spans.pipeline(begin, driver.runner()), self._run, self.consistency)
        return Pipeline(begin, driver.runner(), self._run, self.consistency)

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
    ) -> Watch:
        """Watch a key or a prefix. Every later change is delivered exactly once, in order.

        Args:
            key: The key to watch. Pass either this or `prefix`.
            prefix: The prefix to watch. An empty prefix watches the entire store.
            revision: Start at this revision instead of now. It cannot be combined with `cursor` or
                `initial`.
            cursor: Resume from the `cursor` of an earlier watch.
            initial: First deliver the current keys as puts, or a "progress" event if there are
                none. If compaction causes changes to be missed, deliver a "reset" event and the
                current keys again, instead of raising `Compacted`.
            prev_kv: Include the key's previous item in each event.
            only: Deliver only "puts" or only "deletes".
            progress: Deliver a "progress" event at the start, and after up to 5 s without changes.
            timeout: Seconds allowed for each request that starts the watch. Default: the client's.
                To limit the wait for an event, use the watch's `next` method.

        Returns:
            An iterator of events. Close it, or use it in a `with` block.

        Raises:
            Compacted: `revision` or `cursor` is too old, or the cursor is from before a restore or
                a rollback, and `initial` is not set.
            Invalid: The arguments contradict each other.
            Unavailable: No node responded. Once started, a watch waits through outages.
        """
        background = self._background
        inner = background.kv.watch(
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
        return Watch(background, inner)

    def lease(
        self,
        ttl: float = 10.0,
        *,
        on_lost: Callable[[Lease], object] | None = None,
        existing: int = 0,
        timeout: float | None = None,
    ) -> Lease:
        """Grant a lease, and renew it until it is revoked or the client is closed.

        Args:
            ttl: The time to live, in seconds. A value below 2 is increased to 2.
            on_lost: Called once with the lease, on a separate thread, if the lease is lost.
            existing: The id of a lease to renew instead of granting a new lease.
            timeout: Seconds allowed for the request that grants the lease. Default: the client's.

        Returns:
            The lease.

        Raises:
            Invalid: `ttl` is out of range.
            LeaseLost: The lease `existing` no longer exists.
        """
        kv = self._background.kv
        return Lease(
            self._background,
            lambda callback: kv.lease(ttl, on_lost=callback, existing=existing, timeout=timeout),
            on_lost,
        )._begin()

    def lock(
        self,
        name: Key,
        *,
        ttl: float = 10.0,
        timeout: float | None = None,
        value: Key | None = None,
        on_lost: Callable[[Permit], object] | None = None,
    ) -> Lock:
        """Create a distributed lock.

        Args:
            name: The lock's name. Its keys are stored under `name/`.
            ttl: Seconds after which the lock is released if its holder dies.
            timeout: Seconds to wait for the lock, after which a `with` statement raises
                `LockTimeout` and `acquire` returns None. 0 tries once. Default: forever.
            value: Tells others who holds the lock. Default: this host's name and the process id.
            on_lost: Called with the permit, on a separate thread, if the lock is lost.

        Returns:
            The lock, which is not acquired yet.

        Raises:
            Invalid: `name` is empty, or `ttl` or `timeout` is out of range.
        """
        inner = self._background.kv.lock(name, ttl=ttl, timeout=timeout, value=value)
        return Lock(self._background, inner, on_lost)

    def election(
        self,
        name: Key,
        *,
        ttl: float = 10.0,
        on_lost: Callable[[LeaderPermit], object] | None = None,
    ) -> Election:
        """Create a handle for campaigning in a leader election, or for observing it.

        Args:
            name: The election's name. Its keys are stored under `name/`.
            ttl: Seconds after which the leadership is released if the leader dies.
            on_lost: Called with the permit, on a separate thread, if the leadership is lost.

        Returns:
            The election, which this client has not joined yet.

        Raises:
            Invalid: `name` is empty, or `ttl` is out of range.
        """
        return Election(self._background, self._background.kv.election(name, ttl=ttl), on_lost)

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
        To resume that in a forked child, add the listener again.

        Args:
            listener: Called with each new state, in order, on a separate thread. It may block and
                use the client. Exceptions go to `sys.excepthook`. A listener that is added twice
                is called once.

        Raises:
            TypeError: `listener` is not a plain function.
            Rejected: The client is closed.
        """
        if not callable(listener) or inspect.iscoroutinefunction(listener):
            raise TypeError(f"`listener` must be a plain function, not {listener!r}")
        background = self._background
        queue = CallbackQueue()
        self._engine.monitor.listeners.setdefault(
            listener, lambda state: queue.submit(partial(listener, state))
        )

        async def connect() -> None:
            background.kv._driver.connect()

        background.run(connect)

    def remove_connection_listener(self, listener: Callable[[ConnectionState], object]) -> None:
        """Stop notifying a listener. It still receives the changes that have already occurred.

        Args:
            listener: The function. Nothing happens if it is not a listener.
        """
        self._engine.monitor.listeners.pop(listener, None)

    def close(self) -> None:
        """Close the connections, and the session with which the cluster deduplicates retries.

        Calls that are pending in other threads fail, as do later calls. Leases and locks that are
        still held are lost, and expire after their TTL. Closing again does nothing.
        """
        notice_fork()
        try:
            self._engine.monitor.close()
            self._driver.close()
        finally:
            for background in self._backgrounds:
                background.close()

    @property
    def _background(self) -> BackgroundRunner:
        """The runner of the background thread. Raises `Rejected` if the client is closed."""
        if not self._backgrounds:
            # asyncio loads slowly. For why these are not `lazy`, see `dkv.client.__getattr__`.
            from dkv.client._async_client import AsyncClient
            from dkv.client._blocking.background_thread import BackgroundRunner

            kv = AsyncClient._from_engine(copy(self._engine), self.timeout, self.consistency)
            self._backgrounds.append(BackgroundRunner(kv))
        if self._engine.is_closed:
            raise closed_error()
        background = self._backgrounds[0]
        background.kv.timeout = self.timeout
        background.kv.consistency = self.consistency
        return background

    def _call[T](self, request: CallSpec[T], timeout: float | None = None) -> T:
        if timeout is not None:
            request = request.with_timeout(timeout)
        if TRACING_API in sys.modules and (spans := active_spans()):
            with spans.span(request.op[0]) as span:
                response = self._driver.call(request, self.timeout)
                spans.set_server(span, response, self._engine.retries.nodes)
        else:
            response = self._driver.call(request, self.timeout)
        leader = self._engine.retries.nodes.leader
        if leader and leader != self._last_leader:
            self._last_leader = leader
            for background in self._backgrounds:
                background.refresh_leader()
        return request.parse(response)

    def _send_early(self, request: CallSpec[Any]) -> AbstractContextManager[EarlyRead]:
        return self._driver.send_early(request, self.timeout)

    def _call_batch[T](
        self, requests: Sequence[CallSpec[T]], timeout: float | None
    ) -> Sequence[T | RequestError]:
        if timeout is not None:
            requests = [request.with_timeout(timeout) for request in requests]
        spans = active_spans() if requests and TRACING_API in sys.modules else None
        with spans.span(requests[0].op[0]) if spans else nullcontext():
            outcomes = self._driver.call_all(requests, self.timeout)
        return [
            _parse(request, outcome) for request, outcome in zip(requests, outcomes, strict=True)
        ]

    def _begin(self, driver: SharedEngine, request: CallSpec[Any], done: DoneCallback) -> int:
        return driver.begin(request, self.timeout, done)


def _parse[T](request: CallSpec[T], outcome: CallResult | RequestError) -> T | RequestError:
    try:
        return outcome if isinstance(outcome, RequestError) else request.parse(outcome)
    except RequestError as error:
        return error


class NodeClient(Client):
    """A client with a node's certificate, which only permits joining the cluster."""

    _roles = ("node",)
