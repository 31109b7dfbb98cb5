"""The `list` operation, which pages through a key range at a fixed point in history.

The read ignores all versions whose id is above `snapshot_id`.

The key index names each key's latest version, so keys that have not changed since the snapshot are
read in batches. For any other key, the read follows the links from version to version.

A `suffix` is compared with the keys in memory, so the keys that lack it cost no disk read.

No database cursor stays open between steps, and every step checks the compacted revision. A
concurrent compaction therefore fails the read instead of silently shortening the page.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from itertools import islice, takewhile
from typing import Any, NamedTuple

from msgspec.structs import replace

from dkv._errors import Code
from dkv._limits import INT_MAX, KIB, MAX_LIST_BYTES, MAX_SUB_REVISIONS
from dkv._packing import pack, unpack
from dkv._protocol import ops
from dkv._protocol.errors import InvalidRequestError
from dkv._protocol.results import BriefItem, BriefListResult, ListResult
from dkv_actors.core.kv.key_index import latest_id, unpack_latest
from dkv_actors.core.kv.response import pack_response
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.steps import KEYS_PER_STEP, OPERATION_US, STEP_US, Steps
from dkv_actors.core.kv.version import VERSION_OVERHEAD_BYTES, Version, id_at, last_id_in

_KEYS_PER_SEEK = STEP_US // OPERATION_US
_KEY_LOOKUP_US = 1
_FILTERED_KEYS_PER_US = 4
# What a key without the suffix counts towards the size limit. So one request passes over about
# 260,000 keys at most, which takes no longer than filling a page.
_SKIPPED_KEY_BYTES = 4
_COUNTED_KEYS_PER_US = 1_000
_LAST_SUB_REVISION = MAX_SUB_REVISIONS - 1


class KeyPage(NamedTuple):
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
        nonce: Makes a restored or recreated cluster reject the token.
    """

    revision: int
    next_key: bytes
    sub_revision: int = _LAST_SUB_REVISION
    nonce: bytes = b""


def list_keys(state: State, op: ops.List) -> Steps[bytes]:
    """Return the serialized response with one page of keys. See `read_page` for errors."""
    page = yield from read_page(state, op, state.last_id, MAX_LIST_BYTES)
    return pack_response(page.revision, [page.result])


def read_page(state: State, op: ops.List, snapshot_id: int, remaining_bytes: int) -> Steps[KeyPage]:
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
    op.check()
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
    return KeyPage(revision, result, reader.remaining_bytes)


class _PageReader:
    """Collects the items of one page. The arguments and exceptions are as in `read_page`.

    Attributes:
        items: The items so far.
        remaining_bytes: The unused part of the size limit.
    """

    def __init__(self, state: State, op: ops.List, snapshot_id: int, remaining_bytes: int) -> None:
        self.items: list[Any] = []  # Each is a `BriefItem` or an `Item`.
        self.remaining_bytes = remaining_bytes
        self._state = state
        self._op = op
        self._snapshot_id = snapshot_id
        self._yield_at_us = _begin_step(state, snapshot_id)

    def read_items(self, start: bytes) -> Steps[bytes]:
        """Fill the page from the key `start`, and return the next page's token, or b""."""
        state = self._state
        suffixes = _split_suffix(self._op) if self._op.suffix else None
        state.budget.charge(len(self._op.suffix) // _FILTERED_KEYS_PER_US)
        size = KEYS_PER_STEP if suffixes else _KEYS_PER_SEEK
        for batch in _candidate_keys(state, start, self._op.end, self._snapshot_id, size):
            keys = batch
            if suffixes and batch:
                state.budget.charge(len(batch) // _FILTERED_KEYS_PER_US)
                if self.remaining_bytes <= 0:
                    return self._token(batch[0])
                keys = self._select_by_suffix(batch, suffixes)
                self.remaining_bytes -= (len(batch) - len(keys)) * _SKIPPED_KEY_BYTES
                if state.budget.spent_us >= self._yield_at_us:
                    yield from self._pause()
            position = 0
            while position < len(keys):
                room = self._op.limit - len(self.items)
                if room <= 0 or self.remaining_bytes <= 0:
                    return self._token(keys[position])
                count = self._add_unchanged(keys[position : position + room])
                if not count:
                    yield from self._add_changed(keys[position])
                    count = 1
                state.budget.charge(count * _KEY_LOOKUP_US)
                position += count
                if state.budget.spent_us >= self._yield_at_us:
                    yield from self._pause()
        return b""

    def _select_by_suffix(self, keys: list[bytes], suffixes: set[bytes]) -> list[bytes]:
        """Return the keys that end with one of the suffixes, which all have the same length."""
        first = next(iter(suffixes))
        if len(suffixes) == 1:
            # Usually no key matches, which one search shows in half the time of the comparisons.
            joined = b"".join(keys)
            self._state.budget.charge(len(joined) // KIB)
            if first not in joined:
                return []
        ending = slice(-len(first), None)
        return [key for key in keys if key[ending] in suffixes]

    def _token(self, next_key: bytes) -> bytes:
        return _pack_token(self._snapshot_id, next_key, self._state.incarnation.nonce)

    def _add_unchanged(self, keys: list[bytes]) -> int:
        """Add some leading keys whose latest value is visible, and return how many."""
        state = self._state
        wanted: Iterable[bytes] = keys
        if self._op.keys_only and not self._op.full:
            # Only the item of a leased key has fields that the key index lacks.
            leased = state.leased_keys.lease_by_key
            if keys[0] not in leased:
                return self._add_from_index(takewhile(lambda key: key not in leased, keys))
            wanted = takewhile(lambda key: key in leased, keys)
        ids = state.key_index.visible_ids(wanted, self._snapshot_id, self.remaining_bytes)
        return self._add_versions(state.cache.get_many(ids, None, is_scan=True))

    def _add_from_index(self, keys: Iterable[bytes]) -> int:
        """Like `_add_unchanged`, but without reading any version."""
        count = 0
        for key in keys:
            version_id, create_revision, put_count = unpack_latest(self._state.key_index.get(key))
            if not put_count or version_id > self._snapshot_id or self.remaining_bytes <= 0:
                break
            revision = version_id // MAX_SUB_REVISIONS
            self.items.append(BriefItem(key, None, revision, create_revision, put_count))
            self.remaining_bytes -= len(key) + VERSION_OVERHEAD_BYTES
            count += 1
        return count

    def _add_changed(self, key: bytes) -> Steps[None]:
        """Add a key that is deleted or was written after the snapshot, if it existed then."""
        state = self._state
        version_id = latest_id(state.key_index.get(key))
        state.budget.charge(OPERATION_US // 2)
        existed = False
        # Versions are immutable, so writes cannot interfere.
        while version_id > self._snapshot_id:
            if state.budget.spent_us >= self._yield_at_us:
                yield from self._pause()
            successor = state.version(version_id)
            version_id = successor.previous_id
            # This avoids reading a tombstone, which may have been purged.
            existed = successor.version != 1
        if existed:
            self._add_versions([state.version(version_id)])

    def _add_versions(self, versions: list[Version]) -> int:
        """Add versions until the page reaches its size limit, and return how many."""
        is_full = self._op.full
        keys_only = self._op.keys_only
        remaining_bytes = self.remaining_bytes
        value_bytes = 0
        items: list[BriefItem] = []
        # This loop takes most of the time of a cached list, so it avoids Python function calls.
        for version in versions:
            key = version.key
            value = version.value or b""
            value_bytes += len(value)
            if is_full or version.lease:
                items.append(version.to_item())
            else:
                revision = version.id // MAX_SUB_REVISIONS
                items.append(
                    BriefItem(key, value, revision, version.create_revision, version.version)
                )
            remaining_bytes -= len(key) + VERSION_OVERHEAD_BYTES + (0 if keys_only else len(value))
            if remaining_bytes <= 0:
                break
        self.items += [replace(item, value=None) for item in items] if keys_only else items
        self.remaining_bytes = remaining_bytes
        self._state.budget.charge(value_bytes // KIB)
        return len(items)

    def _pause(self) -> Steps[None]:
        yield
        self._yield_at_us = _begin_step(self._state, self._snapshot_id)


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
    state: State, start: bytes, end: bytes, snapshot_id: int, size: int
) -> Iterator[list[bytes]]:
    """Yield batches of the keys that may exist at the snapshot. The state may change meanwhile."""
    while True:
        # Keys that were deleted after the snapshot must be listed too, so each seek (`between`) may
        # scan those deletions. Charge a microsecond for every eight of them.
        deletion_ids = state.keys.deletions.ids
        deletion_count = len(deletion_ids) - bisect_right(deletion_ids, snapshot_id)
        state.budget.charge(min(deletion_count, KEYS_PER_STEP) // 8)
        keys = list(islice(state.keys.between(start, end, snapshot_id), size))
        yield keys
        if len(keys) < size:
            return
        start = keys[-1] + b"\0"


def _split_suffix(op: ops.List) -> set[bytes]:
    length = op.suffix_length or len(op.suffix)
    return {op.suffix[start : start + length] for start in range(0, len(op.suffix), length)}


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
