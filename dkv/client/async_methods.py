"""The methods that `AsyncClient` and `Client` share: those that consist only of calls.

This is their only definition. `make format` writes `sync_methods.py` from it, by leaving out the
words for coroutines. So nothing here may use asyncio.
"""

import operator
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from functools import partial
from random import Random, SystemRandom
from typing import Any, TypeVar, Unpack

from dkv.client import calls, txn
from dkv.client.calls import (
    LINEARIZABLE,
    CallSpec,
    HasId,
    Key,
    ListOptions,
    PageOptions,
    Part,
    Prefixes,
    as_bytes,
)
from dkv.client.deprecation import DeprecatedAlias, DeprecatedWritableAlias, deprecated_keyword
from dkv.client.results import (
    AccessList,
    ClusterInfo,
    Deleted,
    Difference,
    Event,
    Item,
    LeaseInfo,
    NodeStatus,
    Page,
    Response,
    SnapshotPart,
    SpaceRow,
    StateHash,
    TailPage,
    Written,
)
from dkv.client.txn import Compare, Do, Outcome
from dkv.errors import Code, ConditionFailed, Invalid
from dkv.limits import MAX_TXN_KEYS
from dkv.protocol.ranges import end_of_prefix

T = TypeVar("T")


class AsyncMethods(ABC):
    """Keys, transactions, history, leases, access and the cluster. A subclass makes the calls."""

    timeout: float
    consistency: str
    _rng: Random = SystemRandom()  # draws the ids of leases; a forked child draws others

    ask = DeprecatedAlias("execute")
    read_level = DeprecatedWritableAlias("consistency")

    # -- keys ------------------------------------------------------------------------------------
    async def put(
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
        return await self._call(txn.put(key, value, expected, lease, ttl, keep_lease, self._rng))

    @deprecated_keyword("level", "consistency")
    async def get(
        self, key: Key, *, consistency: str | None = None, revision: int | None = None
    ) -> Item | None:
        """Return the key's value with its revisions, or None if it does not exist. `revision`: as
        it was then; raises `Compacted` if that is too long ago."""
        return await self._call(calls.get(key, consistency or self.consistency, revision))

    async def delete(self, key: Key, *, expected: int | None = None) -> Deleted:
        """Delete a key if it exists. With `expected`, only if it is at that revision; otherwise it
        raises `ConditionFailed`."""
        return await self._call(calls.delete(key, expected))

    async def delete_range(
        self, start: Key, end: Key = b"", *, limit: int | None = None
    ) -> Deleted:
        """Delete the keys from `start` to before `end`, in one revision. If there are more than
        `limit`, only the first are deleted, and the result has `more`."""
        return await self._call(calls.delete_range(start, end, limit))

    async def delete_prefix(self, prefix: Key) -> int:
        """Delete all keys with this prefix, in several steps. Returns their number."""
        count = 0
        more = True
        while more:
            deleted = await self._call(calls.delete_prefix(prefix))
            count = count + deleted.count
            more = deleted.more
        return count

    @deprecated_keyword("level", "consistency")
    async def page(
        self,
        prefix: Key | None = None,
        *,
        consistency: str | None = None,
        **options: Unpack[PageOptions],
    ) -> Page:
        """Return one page of the keys with a prefix or in a range. The options are:

        - `start`, `end`: the keys from `start` to before `end`, instead of a prefix.
        - `limit`: the most keys in a page. `token`: that of the previous page.
        - `revision`: read as of this one; raises `Compacted` if that is too long ago.
        - `keys_only`: no values. `count_only`: no items.
        - `full`: see `Item`. `total`: see `Page`."""
        return await self._call(calls.page(prefix, consistency or self.consistency, options))

    @deprecated_keyword("level", "consistency")
    async def list(
        self, prefix: Key | None = None, **options: Unpack[ListOptions]
    ) -> AsyncIterator[Item]:
        """Yield all keys with a prefix or in a range, as of the first page's revision. Options are
        those of `page`."""
        while True:
            page = await self.page(prefix, **options)
            for item in page.items:
                yield item
            if not page.token:
                return
            options["token"] = page.token

    @deprecated_keyword("level", "consistency")
    async def count(self, prefix: Key | None = None, **options: Unpack[ListOptions]) -> int:
        """Return the number of keys with a prefix or in a range. Options are those of `page`."""
        options["count_only"] = True
        page = await self.page(prefix, **options)
        return page.count

    # -- transactions -----------------------------------------------------------------------------
    @deprecated_keyword("level", "consistency")
    async def txn(
        self,
        when: Iterable[Compare] = (),
        then: Iterable[Do] = (),
        otherwise: Iterable[Do] = (),
        *,
        consistency: str | None = None,
    ) -> Outcome:
        """Execute `then` if all compares in `when` hold, else `otherwise`: atomically, and in one
        revision.

        Each list has at most 128 elements. Raises `Invalid` if a key would be changed twice, or
        more than 4,096 keys would be. `consistency` counts only if neither branch writes."""
        return await self._call(
            txn.transact(Do.txn(when, then, otherwise), consistency or self.consistency)
        )

    async def add(self, key: Key, by: int = 1) -> int:
        """Add to a value that is a decimal integer, and return the sum. An absent key counts as 0.
        Raises `ConditionFailed` if the value or the sum is no integer of 64 bits."""
        return await self._call(calls.add(key, by))

    async def copy(self, prefix: Key, to: Key, *, move: bool = False) -> int:
        """Copy or move all keys with a prefix in one revision, and return their number. Only a move
        keeps leases. Raises `Invalid` beyond 4,096 keys (2,048 for a move) or 1 MiB of values.

        It first looks at the keys that it would overwrite, and raises `ConditionFailed` if one of
        them would lose its lease. `Do.copy` does not look."""
        request = calls.copy(prefix, to, move)
        prefix = as_bytes(prefix)
        to = as_bytes(to)
        leases: dict[bytes, int] = {}  # that the copies will have
        page = None
        while page is None or (page.token and len(leases) <= MAX_TXN_KEYS):
            page = await self._call(calls.keys_after(page, prefix, end_of_prefix(prefix)))
            leases |= {to + x.key[len(prefix) :]: x.lease if move else 0 for x in page.items}
        page = None
        while 0 < len(leases) <= MAX_TXN_KEYS and (page is None or page.token):
            end = end_of_prefix(max(leases))  # no longer than a key may be
            page = await self._call(calls.keys_after(page, min(leases), end))
            for item in page.items:
                if item.lease and item.lease != leases.get(item.key, item.lease):
                    instead = "use the transaction's `copy`, which overwrites it"
                    raise calls.lease_error(item, instead)
        return await self._call(request)

    async def update(
        self, key: Key, change: Callable[[bytes | None], Key | None], *, tries: int = 100
    ) -> Written:
        """Replace a value by `change(value)`; None means absent, and the lease stays. If another
        client was faster, `change` is called again. Raises `ConditionFailed` after `tries`
        times."""
        for _ in range(tries):
            item = await self.get(key, consistency=LINEARIZABLE)
            value, lease = (item.value, item.lease) if item else (None, 0)
            if written := await self._call(txn.replace(key, item, change(value), lease)):
                return written
        message = f"other clients changed the key during each of {tries} tries"
        raise ConditionFailed(Code.CONDITION_FAILED, f"{message}: allow more, or use a lock")

    # -- history ----------------------------------------------------------------------------------
    @deprecated_keyword("level", "consistency")
    def history(self, key: Key, *, consistency: str | None = None) -> AsyncIterator[Event]:
        """Yield the puts and deletes of a key, the newest first, as far as they are not
        compacted."""
        return self._all_parts(partial(calls.history, key, consistency or self.consistency))

    def diff(self, prefix: Key, first: int, second: int = 0) -> AsyncIterator[Difference]:
        """Yield (`Item` at revision `first`, `Item` at `second`) for each key with a prefix whose
        value or lease differs. None: the key was absent. `second` 0 is now. Raises `Compacted`."""
        return self._diff(prefix, first, second, self.consistency)

    async def _diff(
        self, prefix: Key, first: int, second: int, consistency: str
    ) -> AsyncIterator[Difference]:
        """Merge two lists, with one page of each in memory."""
        calls.check_revision(first)
        sides: tuple[deque[Item], ...] = deque(), deque()
        following: dict[int, PageOptions] = {0: {"revision": first}, 1: {"revision": second}}
        while True:
            for side, items in enumerate(sides):
                while side in following and not items:
                    options = following.pop(side) | {"full": True}
                    page = await self.page(prefix, consistency=consistency, **options)
                    items.extend(page.items)
                    if page.token:
                        following[side] = {"token": page.token}
            if not any(sides):
                return
            key = min(items[0].key for items in sides if items)
            old, new = (x.popleft() if x and x[0].key == key else None for x in sides)
            if not (old and new and (old.value, old.lease) == (new.value, new.lease)):
                yield Difference(old, new)

    async def revert(self, key: Key, revision: int) -> Written:
        """Make a key what it was at a revision, by a new put or delete. Raises `Compacted`, or
        `Rejected` if the key had a lease then that has ended since, or `ConditionFailed` if the put
        would take the key from the lease that it has now."""
        calls.check_revision(revision)
        old = await self.get(key, consistency=LINEARIZABLE, revision=revision)
        item = await self.get(key, consistency=LINEARIZABLE)
        value, lease = (old.value, old.lease) if old else (None, 0)
        if old and item and item.lease not in (0, lease):
            raise calls.lease_error(item, f"put the value that it had at revision {revision}")
        if written := await self._call(txn.replace(key, item, value, lease)):
            return written
        raise ConditionFailed(Code.CONDITION_FAILED, "the key has just changed: look at it again")

    async def revert_prefix(self, prefix: Key, revision: int) -> int:
        """Make the keys with a prefix what they were at a revision, and return how many changed.
        Keys that had or have a lease are left alone. Each step of 128 keys or 256 KiB is atomic.
        Raises `ConditionFailed` if a key changes meanwhile."""
        pairs = self._diff(prefix, revision, 0, LINEARIZABLE)
        changed = [pair async for pair in pairs if not any(item and item.lease for item in pair)]
        done = 0
        while done < len(changed):
            request, count = txn.revert(changed, done)
            if not await self._call(request):
                message = (
                    f"a key has just changed; {done} of {len(changed)} were reverted. Try again"
                )
                raise ConditionFailed(Code.CONDITION_FAILED, message)
            done += count
        return done

    # -- leases by their ids ----------------------------------------------------------------------
    async def grant(self, ttl: float) -> int:
        """Grant a lease for `ttl` seconds (at least 2) that nobody renews, and return its id."""
        return await self._call(calls.grant(txn.generate_lease_id(self._rng), ttl))

    async def renew(self, lease: HasId | int) -> float:
        """Renew a lease once. Returns its TTL in seconds, or 0 if it has ended."""
        return await self._call(calls.renew(lease))

    async def revoke(self, lease: HasId | int) -> int:
        """End a lease, and return the number of keys that were deleted. Raises `Rejected` with the
        code `NO_SUCH_LEASE` if it has ended before."""
        return await self._call(calls.revoke(lease))

    def leases(self) -> AsyncIterator[LeaseInfo]:
        """Yield all leases, each with its first four keys."""
        return self._all_parts(partial(calls.leases, 0, self.consistency))

    async def lease_info(self, lease: HasId | int) -> LeaseInfo | None:
        """Return a lease with all its keys, or None if it has ended."""
        lease = calls.lease_id(lease)
        token = b""
        keys: tuple[bytes, ...] = ()
        while lease:  # 0 would ask for all leases
            found, token = await self._call(calls.leases(lease, self.consistency, token))
            if not found:
                break
            keys += found[0].keys
            if not token:
                return found[0]._replace(keys=keys)
        return None

    # -- space -----------------------------------------------------------------------------------
    async def compact(self, revision: int | None = None, *, keep: int | None = None) -> int:
        """Delete history before `revision`, or all but the newest `keep` revisions (default 0).
        Returns the first revision that can still be read. Needs the role admin."""
        return await self._call(calls.compact(revision, keep))

    @deprecated_keyword("level", "consistency")
    async def space(
        self, prefix: Key = b"", *, depth: int = 1, consistency: str | None = None
    ) -> tuple[SpaceRow, ...]:
        """Return the number and bytes of keys, by the first `depth` levels of their names after
        `prefix`."""
        rows = self._all_parts(partial(calls.space, prefix, depth, consistency or self.consistency))
        totals: dict[bytes, SpaceRow] = {}
        async for row in rows:  # every part may have the same names again
            before = totals.get(row.name, SpaceRow(row.name, 0, 0, 0))
            totals[row.name] = SpaceRow(row.name, *map(operator.add, before[1:], row[1:]))
        return tuple(sorted(totals.values()))

    # -- access ----------------------------------------------------------------------------------
    @deprecated_keyword("level", "consistency")
    async def access(self, *, consistency: str | None = None) -> AccessList:
        """Return the grants and revocations: all for an admin, else those of the own name."""
        return await self._call(calls.access(consistency or self.consistency))

    async def access_grant(self, name: str, *, read: Prefixes = (), write: Prefixes = ()) -> bool:
        """Let a certificate name read, or read and write, the keys with these prefixes ("": all
        keys). From its first grant on, the name has only its grants. Up to 256 prefixes, or 64 KiB,
        take effect at the same moment.

        Like all changes of access, it needs the role admin, and returns whether anything changed.
        Raises `Invalid` without a prefix, or if the cluster's grants would become too large."""
        changes = calls.change_grants("access_grant", name, read, write)
        if not changes:
            raise Invalid(Code.BAD_REQUEST, "a grant needs a prefix in `read` or `write`")
        return any(await self._call_batch(changes))

    async def access_remove(
        self, name: str, *, read: Prefixes | None = None, write: Prefixes | None = None
    ) -> bool:
        """Remove exactly these grants of a name; without `read` and `write`, all. A name whose last
        grant is removed may do nothing."""
        if read is None and write is None:
            return await self._call(calls.change_access("access_remove", name))
        read, write = (() if given is None else given for given in (read, write))
        return any(await self._call_batch(calls.change_grants("access_remove", name, read, write)))

    async def access_forget(self, name: str) -> bool:
        """Remove a name and its grants. It has what its role gives again, unless grants are
        required. Its revocations stay."""
        return await self._call(calls.change_access("access_forget", name))

    async def access_require(self, on: bool) -> bool:
        """Set whether a name without grants has nothing (True), or what its role gives."""
        return await self._call(calls.change_access("access_require", on))

    async def access_revoke(
        self, name: str, *, serial: int, until: int, key: bytes | None = None
    ) -> bool:
        """Revoke the certificates of a name that were made up to `serial` (Unix ms), and all
        certificates of a public `key` (32 bytes). They must all have ended at `until` (Unix
        seconds). It needs no session, so after a retry it may return False.

        Prefer `dkvctl certs revoke`: it also keeps the authority from renewing the key."""
        return await self._call(calls.change_access("access_revoke", name, serial, until, key))

    async def access_user(self, name: str, role: str, password_hash: str | None = None) -> bool:
        """Let a name use the etcd port with a role: admin, writer or reader. The role "" removes
        the user. `password_hash` is what `nacl.pwhash.argon2id.str` makes; "" takes the password
        away, and None leaves it as it is."""
        return await self._call(calls.change_access("access_user", name, role, password_hash))

    # -- the cluster -----------------------------------------------------------------------------
    async def members(self) -> ClusterInfo:
        """Return the members, leader, term and limits, as the node that answers knows them."""
        return await self._call(calls.members())

    async def status(self, endpoint: int | None = None) -> NodeStatus:
        """Return the status of a node: of any node, or of the endpoint with this number (from 0, in
        the order of `endpoints`)."""
        return await self._call(calls.status(endpoint))

    async def execute(self, op: str, *args: Any, **kwargs: Any) -> Any:
        """Send any operation of docs/protocol.md, such as `member_list`, and return its result as
        that page describes it. Arguments are given in their order or by name:
        `ask("member_add", "n4", learner=True)`."""
        return await self._call(calls.execute(op, args, kwargs))

    async def request(self, op: str, timeout: float | None = None, **kwargs: Any) -> Response:
        """As `execute`, but return the store's revision too. `timeout` (seconds) replaces the client's
        for this call. The `body` of a transaction may be a `dkv.protocol.txn.Txn`."""
        return await self._call(txn.request(op, timeout, kwargs))

    @deprecated_keyword("level", "consistency")
    async def state_hash(self, index: int = 0, *, consistency: str | None = None) -> StateHash:
        """Return `index` and `hash`: the state hash of the node that answers, after a log entry (0:
        the last one applied). It must be the same on all nodes."""
        return await self._call(calls.state_hash(index, consistency or self.consistency))

    @deprecated_keyword("level", "consistency")
    async def snapshot_part(
        self, *, consistency: str | None = None, **fields: int | bytes
    ) -> SnapshotPart:
        """Return a part of a backup. Needs the role admin. The fields are those of op `snapshot` in
        docs/protocol.md.

        With a linearizable read, any node can give the next part. With a serializable one, a node
        that has not applied the backup's entry yet refuses."""
        return await self._call(calls.snapshot_part(fields, consistency or self.consistency))

    async def tail(self, **fields: Any) -> TailPage:
        """Return entries that the answering node applied last. Needs the role admin. The
        fields and the result are those of `tail` in docs/protocol.md.

        To follow one node, use a client with one endpoint and `pin`. `wait_ms` should be at most
        1,000, because the client asks again after 1.5 s without an answer."""
        return await self._call(calls.tail(fields))

    async def tails(self, **fields: Any) -> AsyncIterator[TailPage]:
        """Yield the results of `tail` one after the other, each continuing after the last one. If
        there is nothing new for a second, the result has no items.

        Raises `RequestError` if a call fails. To continue, call it again with `after` of the last
        result."""
        fields = {"wait_ms": calls.TAIL_WAIT_MS, **fields}
        while True:
            page = await self.tail(**fields)
            yield page
            fields["after"] = page["after"]

    async def _all_parts(
        self, part_after: Callable[[bytes], CallSpec[Part[T]]]
    ) -> AsyncIterator[T]:
        """Yield the elements of an answer that comes in parts. `part_after` gets a token."""
        token = b""
        while True:
            elements, token = await self._call(part_after(token))
            for element in elements:
                yield element
            if not token:
                return

    async def _call_batch(self, requests: Sequence[CallSpec[T]]) -> Sequence[T]:
        """Make several calls, and return their results. A subclass lets them share a message."""
        return [await self._call(request) for request in requests]

    @abstractmethod
    async def _call(self, request: CallSpec[T]) -> T:
        """Make one call, and return its result."""
