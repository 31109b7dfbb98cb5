"""`Client`: the synchronous client. Every method waits for its result.

The methods for keys, transactions, history and the cluster are defined in `async_methods.py`.
"""

from collections.abc import Callable, Iterable, Sequence
from copy import copy
from typing import TYPE_CHECKING, Any, Self, TypeVar

from dkv.client import calls
from dkv.client.calls import CallSpec, Key
from dkv.client.credentials import FilePath
from dkv.client.deprecation import deprecated_keyword
from dkv.client.engine import Engine, closed_error
from dkv.client.grouping import DoneCallback
from dkv.client.pipeline import Pipeline
from dkv.client.shared_engine import SharedEngine
from dkv.client.sync_methods import SyncMethods
from dkv.client.sync_wrappers import Election, Lease, Lock, Watch
from dkv.security.certificate import CLIENT_ROLES

if TYPE_CHECKING:
    from dkv.client.background_thread import BackgroundRunner

T = TypeVar("T")


class Client(SyncMethods):
    """A client of a dkv cluster.

    `Client()` finds its cluster as `dkvctl` does: by variables such as DKVCTL_BUNDLE, then by the
    current context. If any argument names endpoints or credentials, only the arguments count.

    - `endpoints`: the address of one node or several, as host:port. They overrule a bundle's.
    - `bundle`: the path of one file with certificate, key, trust file and endpoints, which
      `dkvctl certs client NAME --bundle FILE` makes; or the text of that file.
    - `cert`, `key`, `cacert`: paths of certificate, key and trust file, instead of a bundle.
    - `passphrase`: that of a locked key, also in a bundle.
    - `insecure`: connect without certificates, to a cluster that runs without security.
    - `timeout`: the deadline of each call, in seconds.
    - `consistency`: "linearizable", or "serializable": any node answers reads from its own state,
      which may be older.
    - `pin`: use only the nodes in `endpoints`. Otherwise the client finds the others, sends writes
      and lone linearizable gets to the leader, and spreads other reads over all nodes.
    - `pipeline`: False sends one operation per message, also in a `pipeline()`, for comparison.
    - `role`: "node" if the certificate is a node's, which may only join its cluster.

    Writes use a session, so that a retry after a lost answer is executed only once. Several threads
    may use the same client.

    Raises `Misconfigured` for invalid endpoints or files, and `CertificateError` for invalid
    certificates. Each call raises `Rejected` if it had no effect, and `Uncertain` if it may have
    had one.
    """

    @deprecated_keyword("read_level", "consistency")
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
        pipeline: bool = True,
        role: str = "",
    ) -> None:
        self.timeout = calls.as_seconds("timeout", timeout)
        self.consistency = consistency
        roles = (role,) if role else CLIENT_ROLES
        self._engine = Engine(
            endpoints, cert, key, cacert, insecure, pin, passphrase, pipeline, roles, bundle
        )
        self._driver = SharedEngine(self._engine)
        self._backgrounds: list[
            BackgroundRunner
        ] = []  # if threads race to make it, the first one counts

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def pipeline(self) -> Pipeline:
        """Return a `Pipeline`, for many calls at once."""
        return Pipeline(self._begin, self._driver.runner(), self.consistency)

    def watch(
        self,
        key: Key | None = None,
        *,
        prefix: Key | None = None,
        revision: int = 0,
        cursor: bytes = b"",
        initial: bool = False,
        previous: bool = False,
        only: str | None = None,
        progress: bool = False,
    ) -> Watch:
        """Watch a key or a prefix. Every change after this call is told once, in order.

        - `revision`: begin with this revision instead. `cursor`: continue where a watch ended.
        - `initial`: tell the present keys first, as puts, or "progress" if there are none. If
          changes are missed because of a compaction, tell "reset" and the present keys again,
          instead of raising `Compacted`.
        - `previous`: events also have what the key was before.
        - `only`: "puts" or "deletes".
        - `progress`: tell "progress" at the start, and after 5 s without a change.

        Raises `Unavailable` if no node answers now."""
        background = self._background
        inner = background.kv.watch(
            key,
            prefix=prefix,
            revision=revision,
            cursor=cursor,
            initial=initial,
            previous=previous,
            only=only,
            progress=progress,
        )
        return Watch(background, inner)

    def lease(
        self,
        ttl: float = 10.0,
        *,
        on_lost: Callable[[Lease], object] | None = None,
        existing: int = 0,
    ) -> Lease:
        """Grant a lease for `ttl` seconds (at least 2), and renew it until it is revoked or the
        client is closed. `on_lost` is called once if it is lost, on a thread of its own.

        `existing`: renew the lease with this id instead. Raises `LeaseLost` if it has ended."""
        kv = self._background.kv
        return Lease(
            self._background,
            lambda callback: kv.lease(ttl, on_lost=callback, existing=existing),
            on_lost,
        )._begin()

    def lock(
        self, name: Key, *, ttl: float = 10.0, on_lost: Callable[[Lock], object] | None = None
    ) -> Lock:
        """Return a lock, not acquired yet. If its holder dies, it is free after `ttl` seconds.
        `on_lost` is as for `lease`."""
        kv = self._background.kv
        return Lock(
            self._background, lambda callback: kv.lock(name, ttl=ttl, on_lost=callback), on_lost
        )

    def election(
        self, name: Key, *, ttl: float = 10.0, on_lost: Callable[[Election], object] | None = None
    ) -> Election:
        """Return an election, in which to campaign or which to observe. The options are those of
        `lock`."""
        kv = self._background.kv
        return Election(
            self._background, lambda callback: kv.election(name, ttl=ttl, on_lost=callback), on_lost
        )

    def close(self) -> None:
        """Close the session and the connections. Calls in other threads, and later calls, end with
        an error. A second `close` does nothing. Leases and locks that are still held are lost, and
        expire after their TTL."""
        try:
            self._driver.close()
        finally:
            for background in self._backgrounds:
                background.close()

    @property
    def _background(self) -> "BackgroundRunner":
        if not self._backgrounds:
            # Not at the top, because asyncio takes longer to load than all the rest.
            from dkv.client.async_client import AsyncClient
            from dkv.client.background_thread import BackgroundRunner

            self._backgrounds.append(BackgroundRunner(AsyncClient._from_engine(copy(self._engine))))
        if self._engine.is_closed:
            raise closed_error()
        background = self._backgrounds[0]
        background.kv.timeout = self.timeout
        background.kv.consistency = self.consistency
        return background

    def _call(self, request: CallSpec[T]) -> T:
        return request.parse(self._driver.call(request, self.timeout))

    def _call_batch(self, requests: Sequence[CallSpec[T]]) -> Sequence[T]:
        with self.pipeline() as pipeline:
            pending = [pipeline._start(request) for request in requests]
        return [result.result() for result in pending]

    def _begin(self, request: CallSpec[Any], done: DoneCallback) -> int:
        return self._driver.begin(request, self.timeout, done)
