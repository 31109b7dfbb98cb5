"""The `list` operation, which pages through a key range at a fixed point in history.

The store keeps a version for each put or delete of a key. A version's id combines its revision and
sub-revision, so an id marks a point in history. The read ignores all versions above one such id,
`snapshot_id`.

The read is a generator that runs in steps. It adds its estimated CPU time to `state.budget`, and
yields to other work after every `STEP_US` microseconds.

The latest version of a key comes from the read cache. The store groups versions into chunks in
write order, so a page may need the same chunk for keys that are far apart. A cache miss therefore
also caches the chunk's versions for the rest of the page. Older versions are not cached. The later
pages of a range that exceeds the cache mostly bypass it, as they would be evicted before any reuse.

No database cursor stays open between steps, and every step checks the compacted revision. A
concurrent compaction therefore fails the read instead of silently shortening the page.
"""

from bisect import bisect_right
from collections.abc import Iterator
from itertools import islice
from typing import Any, NamedTuple

from msgspec import Raw

from dkv.errors import Code
from dkv.kv.key_index import is_live, latest_id, unpack_latest
from dkv.kv.packed_item import PackedItem, pack_item
from dkv.kv.reads.get import load_item
from dkv.kv.response import pack_response
from dkv.kv.state import State
from dkv.kv.steps import KEYS_PER_STEP, OPERATION_US, STEP_US, Steps
from dkv.kv.store import READ_AHEAD_VERSIONS
from dkv.kv.version import VERSION_OVERHEAD_BYTES, Version, id_at, last_id_in, version_bytes
from dkv.limits import INT_MAX, KIB, MAX_LIST_BYTES, MAX_SUB_REVISIONS
from dkv.packing import pack, unpack
from dkv.protocol import ops
from dkv.protocol.errors import InvalidRequestError
from dkv.protocol.ranges import check_range
from dkv.protocol.results import BriefItem, BriefListResult, ListResult

_KEYS_PER_SEEK = STEP_US // OPERATION_US
_KEY_LOOKUP_US = 2
_CACHE_PUT_US = 5
_SKIPPED_KEYS_PER_US = 10
_COUNTED_KEYS_PER_US = 1_000
_LAST_SUB_REVISION = MAX_SUB_REVISIONS - 1


class Page(NamedTuple):
    """A page of keys, the revision at which it was read, and the unused part of the size limit."""

    revision: int
    result: BriefListResult
    remaining_bytes: int


class _PageToken(NamedTuple):
    """The position at which the next page starts. The field order is part of the token format.

    Attributes:
        revision: The revision of the first page.
        next_key: The key at which the next page starts.
        sub_revision: The position within the revision, which matters only inside a transaction.
        nonce: A random id of the cluster, so that a restored or recreated one rejects the token.
    """

    revision: int
    next_key: bytes
    sub_revision: int = _LAST_SUB_REVISION
    nonce: bytes = b""


def list_keys(state: State, op: ops.List) -> Steps[bytes]:
    """Return the serialized response with one page of keys. See `read_page` for errors."""
    page = yield from read_page(state, op, state.last_id, MAX_LIST_BYTES)
    return pack_response(page.revision, [page.result])


def read_page(state: State, op: ops.List, snapshot_id: int, remaining_bytes: int) -> Steps[Page]:
    """Read one page of a key range.

    Args:
        state: The state to read.
        op: The range and options.
        snapshot_id: The point in history to read, unless `op` has a revision or a page token.
        remaining_bytes: The size limit, which the last item may exceed.

    Raises:
        InvalidRequestError: The range or token is invalid, or the revision is not available.
    """
    start = op.start
    end = op.end
    check_range(start, end)
    if op.revision:
        # A restore from backup starts a new incarnation of the cluster. It skips the revisions that
        # the old cluster may have used after the backup, which leaves a gap.
        if state.incarnation.gaps.is_lost(op.revision):
            raise _lost_revision_error(state, op.revision)
        snapshot_id = last_id_in(op.revision)
    if op.token:
        token = _unpack_token(op.token, start, end)
        state.check_nonce(token.nonce)
        snapshot_id = id_at(token.revision, token.sub_revision)
        start = token.next_key
    revision = snapshot_id // MAX_SUB_REVISIONS
    if revision > state.revision:
        raise InvalidRequestError(
            Code.FUTURE_REVISION,
            f"revision {revision} does not exist yet (the current revision is {state.revision})",
        )

    reader = _PageReader(state, op, snapshot_id, remaining_bytes)
    next_token = b"" if op.count_only else (yield from reader.read_items(start))
    items = reader.items
    total = len(items)
    if op.count_only or (op.total and next_token):
        total = yield from _count_keys(state, start, end, snapshot_id)
    count = total if op.count_only else len(items)
    if op.total:
        result: BriefListResult = ListResult(items, count, next_token, total, state.revision)
    else:
        result = BriefListResult(items, count, next_token)
    return Page(revision, result, reader.remaining_bytes)


class _PageReader:
    """Collects the items of one page. The arguments and exceptions are as in `read_page`.

    Attributes:
        items: The items so far.
        remaining_bytes: The unused part of the size limit.
    """

    def __init__(self, state: State, op: ops.List, snapshot_id: int, remaining_bytes: int) -> None:
        self.items: list[Any] = []  # Each is a `BriefItem`, or is already serialized.
        self.remaining_bytes = remaining_bytes
        self._state = state
        self._op = op
        self._snapshot_id = snapshot_id
        self._yield_at_us = _begin_step(state, snapshot_id)
        # The last key that the page may reach. It is only determined after a cache miss.
        self._last_key = b""
        # The number of keys in the whole range. It is only counted when needed.
        self._range_key_count: int | None = None

    def read_items(self, start: bytes) -> Steps[bytes]:
        """Fill the page from the key `start`, and return the next page's token, or b""."""
        state = self._state
        for keys in _candidate_keys(state, start, self._op.end, self._snapshot_id):
            hot_count = 0 if self._op.keys_only else self._add_hot_keys(keys)
            cold_keys = keys[hot_count:]
            uncached = yield from self._read_ahead(cold_keys[: self._op.limit - len(self.items)])
            for key in cold_keys:
                if len(self.items) >= self._op.limit or self.remaining_bytes <= 0:
                    return _pack_token(self._snapshot_id, key, state.incarnation.nonce)
                if version := uncached.get(key):
                    self._add_version(version)
                    continue
                if state.budget.spent_us >= self._yield_at_us:
                    yield from self._pause()
                state.budget.charge(_KEY_LOOKUP_US)
                latest = state.key_index.get(key)
                if not (self._op.keys_only and self._add_from_index(key, latest)):
                    yield from self._add_from_cache_or_store(key, latest)
            if state.budget.spent_us >= self._yield_at_us:
                yield from self._pause()
        return b""

    def _add_hot_keys(self, keys: list[bytes]) -> int:
        """Add keys for as long as they are cached and fit, and return how many.

        This is only a shortcut, which saves several function calls per key.
        """
        state = self._state
        keys = keys[: self._op.limit - len(self.items)]
        items = []
        size_bytes = 0
        for packed in state.read_cache.peek_many(keys, state.key_index.get_many(keys)):
            if packed.version_id > self._snapshot_id or size_bytes >= self.remaining_bytes:
                break
            items.append(packed.to_list_item(self._op.full))
            size_bytes += packed.size_bytes
        if items and self._records_reads(size_bytes // len(items)):
            state.read_cache.record_reads(keys[: len(items)])
        self.items += items
        self.remaining_bytes -= size_bytes
        state.budget.charge(len(keys) + size_bytes // KIB)
        return len(items)

    def _add_from_cache_or_store(self, key: bytes, latest: int) -> Steps[None]:
        """Add a key's item, if the key existed at the snapshot."""
        cache = self._state.read_cache
        packed = cache.peek(key, latest)
        if packed is None or self._records_reads(packed.size_bytes):
            packed = cache.get(key, latest)
        if packed is None or packed.version_id > self._snapshot_id:
            packed = yield from self._read_from_store(key, latest)
        if packed is not None:
            self._add_packed(key, packed)

    def _add_version(self, version: Version) -> None:
        if self._op.keys_only or self._op.full or version.lease:
            self._add_packed(version.key, pack_item(version))
        else:
            self.items.append(
                BriefItem(
                    version.key,
                    version.value,
                    version.revision,
                    version.create_revision,
                    version.version,
                )
            )
            self.remaining_bytes -= version_bytes(version)

    def _add_packed(self, key: bytes, packed: PackedItem) -> None:
        self._state.budget.charge(packed.size_bytes // KIB)
        if self._op.keys_only:
            self._add_key(key, packed.to_list_item_without_value(self._op.full))
        else:
            self.items.append(packed.to_list_item(self._op.full))
            self.remaining_bytes -= packed.size_bytes

    def _pause(self) -> Steps[None]:
        yield
        self._yield_at_us = _begin_step(self._state, self._snapshot_id)

    def _add_from_index(self, key: bytes, latest: int) -> bool:
        """Add a key without its value, or return False if the key index lacks the fields."""
        version_id, create_revision, put_count = unpack_latest(latest)
        needs_metadata = self._op.full or key in self._state.leased_keys.lease_by_key
        if needs_metadata or not put_count or version_id > self._snapshot_id:
            return False
        item = BriefItem(key, None, version_id // MAX_SUB_REVISIONS, create_revision, put_count)
        self._add_key(key, item)
        return True

    def _add_key(self, key: bytes, item: BriefItem | Raw) -> None:
        self.items.append(item)
        self.remaining_bytes -= len(key) + VERSION_OVERHEAD_BYTES

    def _read_from_store(self, key: bytes, latest: int) -> Steps[PackedItem | None]:
        """Return a key's version at the snapshot, or None if the key did not exist then."""
        state = self._state
        version_id = latest_id(latest)
        if version_id <= self._snapshot_id:
            return load_item(state, key, latest)
        # Walk back to the visible version. Versions are immutable, so writes cannot interfere.
        successor = state.version(version_id)
        while successor.previous_id > self._snapshot_id:
            if state.budget.spent_us >= self._yield_at_us:
                yield from self._pause()
            successor = state.version(successor.previous_id)
        if successor.version == 1:
            # The key did not exist. Do not read its tombstone, which may have been purged.
            return None
        return pack_item(state.version(successor.previous_id))

    def _read_ahead(self, keys: list[bytes]) -> Steps[dict[bytes, Version]]:
        """Load the missing latest versions of these keys, and those of later keys in their chunks.

        Returns:
            Those versions of `keys` that bypass the cache. All other versions are in the cache.
        """
        state = self._state
        uncached: dict[bytes, Version] = {}
        missing = self._find_missing(keys)
        while missing:
            missing_count = len(missing)
            first_key = min(missing.values())
            versions = state.store.read_ahead(sorted(missing), first_key, self._find_last_key(keys))
            size_bytes = sum(map(version_bytes, versions))
            state.budget.charge(len(versions) * OPERATION_US + size_bytes // KIB)
            bypasses_cache = bool(versions) and self._is_large_scan(size_bytes // len(versions))
            for version in versions:
                if missing.pop(version.id, None) is not None and bypasses_cache:
                    uncached[version.key] = version
                else:
                    self._cache_if_latest(version)
            if len(versions) < READ_AHEAD_VERSIONS or len(missing) == missing_count:
                break  # The store has omitted the rest, which will be read one by one.
            yield from self._pause()
            # Writes may have superseded some versions, and the store reads only latest ones ahead.
            missing = self._find_missing(list(missing.values()))
        return uncached

    def _find_missing(self, keys: list[bytes]) -> dict[int, bytes]:
        """Return, by version id, the keys whose latest version is needed but not cached."""
        state = self._state
        if self.remaining_bytes <= 0:
            return {}
        if self._op.keys_only and not self._op.full:
            keys = [key for key in keys if key in state.leased_keys.lease_by_key]
        return {
            version_id: key
            for key, latest in zip(keys, state.key_index.get_many(keys), strict=True)
            if (version_id := latest_id(latest)) <= self._snapshot_id
            and is_live(latest)
            and not state.read_cache.peek(key, latest)
        }

    def _find_last_key(self, next_keys: list[bytes]) -> bytes:
        """Return how far the page may reach, which is at least to the end of `next_keys`."""
        if next_keys[-1] > self._last_key:
            live_keys = self._state.keys.between(next_keys[0], self._op.end, INT_MAX)
            keys = list(islice(live_keys, self._op.limit - len(self.items)))
            self._last_key = max(keys[-1:] + next_keys[-1:])
            self._state.budget.charge(len(keys) // _SKIPPED_KEYS_PER_US)
        return self._last_key

    def _records_reads(self, typical_item_bytes: int) -> bool:
        """Return False for a scan, or two simultaneous scans would make all their keys hot."""
        return not (self._op.revision or self._is_large_scan(typical_item_bytes))

    def _is_large_scan(self, typical_item_bytes: int) -> bool:
        """Return whether the client is paging through a range that is larger than the cache.

        etcd clients have no page token: they ask for the rest of the range at the revision of the
        first page. That rest shrinks until it fits, so the end of a large range stays cached.
        """
        state = self._state
        if not (self._op.token or self._op.revision):
            return False
        if self._range_key_count is None:
            self._range_key_count = state.keys.live.count(self._op.start, self._op.end or None)
            state.budget.charge(self._range_key_count // _COUNTED_KEYS_PER_US)
        cache = state.read_cache
        could_hold = cache.could_hold_unprotected if self._op.revision else cache.could_hold
        return not could_hold(self._range_key_count, typical_item_bytes)

    def _cache_if_latest(self, version: Version) -> None:
        latest = self._state.key_index.get(version.key)
        if version.id == latest_id(latest) and is_live(latest):
            self._state.read_cache.put(version.key, latest, pack_item(version), was_read=False)
            self._state.budget.charge(_CACHE_PUT_US)


def _lost_revision_error(state: State, revision: int) -> InvalidRequestError:
    if not state.is_bootstrapped:
        # The end of the gap is not final until the restored cluster has bootstrapped, so the
        # revision may turn out to be valid.
        return InvalidRequestError(
            Code.FUTURE_REVISION,
            f"cannot read revision {revision} yet: this node is still starting after a "
            "restore from backup",
        )
    message = f"revision {revision} was lost when the cluster was restored from a backup"
    return InvalidRequestError(Code.COMPACTED, message)


def _begin_step(state: State, snapshot_id: int) -> int:
    """Fail if the snapshot is compacted, and return the budget total at which to yield next."""
    if snapshot_id < state.compacted_id:
        raise InvalidRequestError(
            Code.COMPACTED,
            f"revision {snapshot_id // MAX_SUB_REVISIONS} has been compacted; the oldest "
            f"available revision is {state.compacted_revision}",
        )
    return state.budget.spent_us + STEP_US


def _candidate_keys(
    state: State, start: bytes, end: bytes, snapshot_id: int
) -> Iterator[list[bytes]]:
    """Yield batches of the keys that may exist at the snapshot. The state may change meanwhile."""
    while True:
        # Keys that were deleted after the snapshot must be listed too, so each seek (`between`) may
        # scan those deletions. Charge a microsecond for every eight of them.
        deletion_ids = state.keys.deletions.ids
        deletion_count = len(deletion_ids) - bisect_right(deletion_ids, snapshot_id)
        state.budget.charge(min(deletion_count, KEYS_PER_STEP) // 8)
        keys = list(islice(state.keys.between(start, end, snapshot_id), _KEYS_PER_SEEK))
        yield keys
        if len(keys) < _KEYS_PER_SEEK:
            return
        start = keys[-1] + b"\0"


def _count_keys(state: State, start: bytes, end: bytes, snapshot_id: int) -> Steps[int]:
    steps = state.keys.count(start, end, snapshot_id)
    state.budget.charge(len(state.key_index) // _COUNTED_KEYS_PER_US)
    try:
        while True:
            next(steps)
            state.budget.charge(STEP_US)
            yield
            _begin_step(state, snapshot_id)
    except StopIteration as stop:
        return int(stop.value)


def _pack_token(snapshot_id: int, next_key: bytes, nonce: bytes) -> bytes:
    """Serialize a `_PageToken`, omitting trailing fields that have their default value."""
    revision, sub_revision = divmod(snapshot_id, MAX_SUB_REVISIONS)
    if nonce:
        return pack((revision, next_key, sub_revision, nonce))
    if sub_revision != _LAST_SUB_REVISION:
        return pack((revision, next_key, sub_revision))
    return pack((revision, next_key))


def _unpack_token(packed: bytes, start: bytes, end: bytes) -> _PageToken:
    """Parse a client's token, and verify that it points into the requested range."""
    try:
        token = _PageToken(*unpack(packed, max_array_len=4, max_map_len=0))
    except (ValueError, TypeError) as error:
        raise InvalidRequestError(Code.BAD_REQUEST, "invalid page token") from error
    is_valid = (
        type(token.revision) is int
        and type(token.sub_revision) is int
        and type(token.next_key) is bytes
        and 0 <= token.revision <= INT_MAX
        and 0 <= token.sub_revision < MAX_SUB_REVISIONS
    )
    if not is_valid:
        raise InvalidRequestError(Code.BAD_REQUEST, "invalid page token")
    if token.next_key < start or (end and token.next_key >= end):
        raise InvalidRequestError(Code.BAD_REQUEST, "page token belongs to a different key range")
    return token
