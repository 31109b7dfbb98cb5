"""`Client`: the synchronous client. Every method waits for its result."""

from collections.abc import Callable, Iterable, Iterator
from copy import copy
from random import Random, SystemRandom
from types import TracebackType
from typing import TYPE_CHECKING, Any, TypeVar

from dkv.client import calls, procedures, txn
from dkv.client.calls import CallSpec, HasId, Key
from dkv.client.credentials import FilePath
from dkv.client.engine import Engine, closed_error
from dkv.client.grouping import Done
from dkv.client.pipeline import Pipeline
from dkv.client.procedures import END, Difference, Procedure, next_step
from dkv.client.results import Deleted, Event, Item, LeaseInfo, Page, SpaceRow, Written
from dkv.client.shared_engine import SharedEngine
from dkv.client.sync_wrappers import Election, Lease, Lock, Watch
from dkv.client.txn import Compare, Do, Outcome
from dkv.security.certificate import CLIENT_ROLES

if TYPE_CHECKING:
    from dkv.client.background_thread import Background

T = TypeVar("T")


class Client:
    """A client of a dkv cluster.

    - `endpoints`: the address of one node or several, as host:port.
    - `cert`, `key`, `cacert`: paths of certificate, key and trust file, which `dkvctl certs` makes.
      `passphrase` is that of a locked key.
    - `insecure`: connect without certificates, to a cluster that runs without security.
    - `timeout`: the deadline of each call, in seconds.
    - `read_level`: "linearizable", or "serializable": any node answers reads from its own state,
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

    _rng: Random = SystemRandom()  # draws the ids of leases; a forked child draws others

    def __init__(
        self,
        endpoints: str | Iterable[str],
        *,
        cert: FilePath | None = None,
        key: FilePath | None = None,
        cacert: FilePath | None = None,
        insecure: bool = False,
        timeout: float = 5.0,
        read_level: str = "linearizable",
        pin: bool = False,
        passphrase: str | None = None,
        pipeline: bool = True,
        role: str = "",
    ) -> None:
        self.timeout, self.read_level = calls.as_seconds("timeout", timeout), read_level
        roles = (role,) if role else CLIENT_ROLES
        self._engine = Engine(
            endpoints, cert, key, cacert, insecure, pin, passphrase, pipeline, roles
        )
        self._driver = SharedEngine(self._engine)
        self._backgrounds: list[Background] = []  # if threads race to make it, the first one counts

    def __enter__(self) -> "Client":
        return self

    def __exit__(
        self,
        _type: type[BaseException] | None,
        _error: BaseException | None,
        _trace: TracebackType | None,
    ) -> None:
        self.close()

    # -- keys ------------------------------------------------------------------------------------
    def put(
        self,
        key: Key,
        value: Key,
        *,
        expected: int | None = None,
        lease: HasId | int | None = None,
        ttl: float | None = None,
        keep_lease: bool = False,
    ) -> Written:
        """Set a key. With `expected`, only if the key is at that revision (0: only if it is
        absent); otherwise it raises `ConditionFailed`.

        With `lease`, the key is deleted when that lease ends. With `ttl`, it gets a new lease of so
        many seconds, which nobody renews. A put without these removes the key's lease, unless it
        has `keep_lease`."""
        return self._do(txn.put(key, value, expected, lease, ttl, keep_lease, self._rng))

    def get(
        self, key: Key, *, level: str | None = None, revision: int | None = None
    ) -> Item | None:
        """Return the key's value with its revisions, or None if it does not exist. `revision`: as
        it was then; raises `Compacted` if that is too long ago."""
        return self._do(calls.get(key, level or self.read_level, revision))

    def delete(self, key: Key, *, expected: int | None = None) -> Deleted:
        """Delete a key if it exists. With `expected`, only if it is at that revision; otherwise it
        raises `ConditionFailed`."""
        return self._do(calls.delete(key, expected))

    def delete_range(self, start: Key, end: Key = b"", *, limit: int | None = None) -> Deleted:
        """Delete the keys from `start` to before `end`, in one revision. If there are more than
        `limit`, only the first are deleted, and the result has `more`."""
        return self._do(calls.delete_range(start, end, limit))

    def delete_prefix(self, prefix: Key) -> int:
        """Delete all keys with this prefix, in several steps. Returns their number."""
        count, more = 0, True
        while more:
            deleted = self._do(calls.delete_prefix(prefix))
            count, more = count + deleted.count, deleted.more
        return count

    def page(self, prefix: Key | None = None, *, level: str | None = None, **options: Any) -> Page:
        """Return one page of the keys with a prefix or in a range. Options: `start`, `end`,
        `limit`, `token` (of the previous page), `revision` (read as of this one), `keys_only`,
        `count_only`, `full` (see `Item`), `total` (see `Page`)."""
        return self._do(calls.page(prefix, level or self.read_level, options))

    def list(self, prefix: Key | None = None, **options: Any) -> Iterator[Item]:
        """Yield all keys with a prefix or in a range, as of the first page's revision. Options are
        those of `page`."""
        page = self.page(prefix, **options)
        yield from page.items
        while page.token:
            page = self.page(prefix, **{**options, "token": page.token})
            yield from page.items

    def count(self, prefix: Key | None = None, **options: Any) -> int:
        """Return the number of keys with a prefix or in a range."""
        return self.page(prefix, count_only=True, **options).count

    def pipeline(self) -> Pipeline:
        """Return a `Pipeline`, for many calls at once."""
        return Pipeline(self._begin, self._driver.runner(), self.read_level)

    # -- transactions -----------------------------------------------------------------------------
    def txn(
        self,
        when: Iterable[Compare] = (),
        then: Iterable[Do] = (),
        otherwise: Iterable[Do] = (),
        *,
        level: str | None = None,
    ) -> Outcome:
        """Execute `then` if all compares in `when` hold, else `otherwise`: atomically, and in one
        revision.

        Each list has at most 128 elements. Raises `Invalid` if a key would be changed twice, or
        more than 4,096 keys would be. `level` counts only if neither branch writes."""
        return self._do(txn.transact(Do.txn(when, then, otherwise), level or self.read_level))

    def add(self, key: Key, by: int = 1) -> int:
        """Add to a value that is a decimal integer, and return the sum. An absent key counts as 0.
        Raises `ConditionFailed` if the value or the sum is no integer of 64 bits."""
        return self._do(calls.add(key, by))

    def copy(self, prefix: Key, to: Key, *, move: bool = False) -> int:
        """Copy or move all keys with a prefix in one revision, and return their number. Only a move
        keeps leases. Raises `Invalid` beyond 4,096 keys (2,048 for a move) or 1 MiB of values.

        It first looks at the keys that it would overwrite, and raises `ConditionFailed` if one of
        them would lose its lease. `Do.copy` does not look."""
        return self._result_of(procedures.copy(prefix, to, move))

    def update(
        self, key: Key, change: Callable[[bytes | None], Key | None], *, tries: int = 100
    ) -> Written:
        """Replace a value by `change(value)`; None means absent, and the lease stays. If another
        client was faster, `change` is called again. Raises `ConditionFailed` after `tries`
        times."""
        return self._result_of(procedures.update(key, change, tries))

    # -- history ----------------------------------------------------------------------------------
    def history(self, key: Key, *, level: str | None = None) -> Iterator[Event]:
        """Yield the puts and deletes of a key, the newest first, as far as they are not
        compacted."""
        return self._iterate(procedures.history(key, level or self.read_level))

    def diff(self, prefix: Key, first: int, second: int = 0) -> Iterator[Difference]:
        """Yield (`Item` at revision `first`, `Item` at `second`) for each key with a prefix whose
        value or lease differs. None: the key was absent. `second` 0 is now. Raises `Compacted`."""
        return self._iterate(procedures.diff(prefix, first, second, self.read_level))

    def revert(self, key: Key, revision: int) -> Written:
        """Make a key what it was at a revision, by a new put or delete. Raises `Compacted`, or
        `Rejected` if the key had a lease then that has ended since, or `ConditionFailed` if the put
        would take the key from the lease that it has now."""
        return self._result_of(procedures.revert(key, revision))

    def revert_prefix(self, prefix: Key, revision: int) -> int:
        """Make the keys with a prefix what they were at a revision, and return how many changed.
        Keys that had or have a lease are left alone. Each step of 128 keys or 256 KiB is atomic.
        Raises `ConditionFailed` if a key changes meanwhile."""
        return self._result_of(procedures.revert_prefix(prefix, revision))

    # -- leases by their ids ----------------------------------------------------------------------
    def grant(self, ttl: float) -> int:
        """Grant a lease for `ttl` seconds (at least 2) that nobody renews, and return its id."""
        return self._do(calls.grant(txn.draw_lease(self._rng), ttl))

    def renew(self, lease: HasId | int) -> float:
        """Renew a lease once. Returns its TTL in seconds, or 0 if it has ended."""
        return self._do(calls.renew(lease))

    def revoke(self, lease: HasId | int) -> int:
        """End a lease, and return the number of keys that were deleted. Raises `Rejected` with the
        code `NO_SUCH_LEASE` if it has ended before."""
        return self._do(calls.revoke(lease))

    def leases(self) -> Iterator[LeaseInfo]:
        """Yield all leases, each with its first four keys."""
        return self._iterate(procedures.leases(self.read_level))

    def lease_info(self, lease: HasId | int) -> LeaseInfo | None:
        """Return a lease with all its keys, or None if it has ended."""
        return self._result_of(procedures.lease_info(calls.lease_id(lease), self.read_level))

    # -- watches, leases and locks ----------------------------------------------------------------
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
            self._background, lambda lose: kv.lease(ttl, on_lost=lose, existing=existing), on_lost
        )._begin()

    def lock(
        self, name: Key, *, ttl: float = 10.0, on_lost: Callable[[Lock], object] | None = None
    ) -> Lock:
        """Return a lock, not acquired yet. If its holder dies, it is free after `ttl` seconds.
        `on_lost` is as for `lease`."""
        kv = self._background.kv
        return Lock(self._background, lambda lose: kv.lock(name, ttl=ttl, on_lost=lose), on_lost)

    def election(
        self, name: Key, *, ttl: float = 10.0, on_lost: Callable[[Election], object] | None = None
    ) -> Election:
        """Return an election, in which to campaign or which to observe. The options are those of
        `lock`."""
        kv = self._background.kv
        return Election(
            self._background, lambda lose: kv.election(name, ttl=ttl, on_lost=lose), on_lost
        )

    # -- space -----------------------------------------------------------------------------------
    def compact(self, revision: int | None = None, *, keep: int | None = None) -> int:
        """Delete history before `revision`, or all but the newest `keep` revisions (default 0).
        Returns the first revision that can still be read. Needs the role admin."""
        return self._do(calls.compact(revision, keep))

    def space(
        self, prefix: Key = b"", *, depth: int = 1, level: str | None = None
    ) -> tuple[SpaceRow, ...]:
        """Return the number and bytes of keys, by the first `depth` levels of their names after
        `prefix`."""
        found: dict[bytes, SpaceRow] = {}
        token = b""
        while True:
            part = self._do(calls.space(prefix, depth, token, level or self.read_level))
            calls.add_up(found, part)
            token = part.token
            if not token:
                return tuple(sorted(found.values()))

    # -- the cluster -----------------------------------------------------------------------------
    def members(self) -> dict[str, Any]:
        """Return the members, leader, term and limits, as the node that answers knows them."""
        return self._do(calls.members())

    def status(self, endpoint: int | None = None) -> dict[str, Any]:
        """Return the status of a node: of any node, or of the endpoint with this number (from 0, in
        the order of `endpoints`)."""
        return self._do(calls.status(endpoint))

    def ask(self, op: str, *values: Any, **named: Any) -> Any:
        """Send any operation of docs/protocol.md, such as `member_list`, and return its result as
        that page describes it. Arguments are given in their order or by name:
        `ask("member_add", "n4", learner=True)`."""
        return self._do(calls.ask(op, values, named))

    def state_hash(self, index: int = 0, *, level: str | None = None) -> dict[str, Any]:
        """Return `index` and `hash`: the state hash of the node that answers, after a log entry (0:
        the last one applied). It must be the same on all nodes."""
        return self._do(calls.state_hash(index, level or self.read_level))

    def snapshot_part(self, *, level: str | None = None, **fields: int | bytes) -> dict[str, Any]:
        """Return a part of a backup. Needs the role admin. The fields are those of op `snapshot` in
        docs/protocol.md.

        With a linearizable read, any node can give the next part. With a serializable one, a node
        that has not applied the backup's entry yet refuses."""
        return self._do(calls.snapshot_part(fields, level or self.read_level))

    def tail(self, **fields: Any) -> dict[str, Any]:
        """Return entries that the answering node applied last. Needs the role admin. The
        fields and the result are those of `tail` in docs/protocol.md.

        To follow one node, use a client with one endpoint and `pin`. `wait_ms` should be at most
        1,000, because the client asks again after 1.5 s without an answer."""
        return self._do(calls.tail(fields))

    def tails(self, **fields: Any) -> Iterator[dict[str, Any]]:
        """Yield the results of `tail` one after the other, each continuing after the last one. If
        there is nothing new for a second, the result has no items.

        Raises `RequestError` if a call fails. To continue, call it again with `after` of the last
        result."""
        fields = {"wait_ms": calls.TAIL_WAIT_MS, **fields}
        while True:
            page = self.tail(**fields)
            yield page
            fields["after"] = page["after"]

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
    def _background(self) -> "Background":
        if not self._backgrounds:
            # Not at the top, because asyncio takes longer to load than all the rest.
            from dkv.client.async_client import AsyncClient
            from dkv.client.background_thread import Background

            self._backgrounds.append(Background(AsyncClient._of(copy(self._engine))))
        if self._engine.is_closed:
            raise closed_error()
        background = self._backgrounds[0]
        background.kv.timeout, background.kv.read_level = self.timeout, self.read_level
        return background

    def _iterate(self, procedure: Procedure[T]) -> Iterator[T]:
        result = None
        while (step := next_step(procedure, result)) is not END:
            if isinstance(step, CallSpec):
                result = self._do(step)
            else:
                yield step

    def _result_of(self, procedure: Procedure[T]) -> T:
        (result,) = self._iterate(procedure)
        return result

    def _do(self, request: CallSpec[T]) -> T:
        return request.read(self._driver.do(request, self.timeout))

    def _begin(self, request: CallSpec[Any], done: Done) -> int:
        return self._driver.begin(request, self.timeout, done)
