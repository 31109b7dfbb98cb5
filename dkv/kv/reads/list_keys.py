"""The `list` operation, which pages through a key range at a fixed point in history.

The store keeps a version for each put or delete of a key. A version's id combines its revision and
sub-revision, so an id marks a point in history. The read ignores all versions above one such id,
`snapshot_id`.

The read is a generator that runs in steps. It adds its estimated CPU time to `state.budget`, and
yields to other work after every `STEP_US` microseconds.

No database cursor stays open between steps, and every step checks the compacted revision. A
concurrent compaction therefore fails the read instead of silently shortening the page.
"""

from bisect import bisect_right
from collections.abc import Iterator
from itertools import islice
from typing import NamedTuple

from dkv.errors import Code
from dkv.kv.key_index import unpack_latest
from dkv.kv.response import pack_response
from dkv.kv.results import FullListItem, ListItem, ListResult, ListResultWithTotal
from dkv.kv.state import State
from dkv.kv.steps import KEYS_PER_STEP, OPERATION_US, STEP_US, Steps
from dkv.kv.version import VERSION_OVERHEAD_BYTES, id_at, last_id_in
from dkv.limits import INT_MAX, MAX_LIST_BYTES, MAX_SUB_REVISIONS
from dkv.packing import pack, unpack
from dkv.protocol import ops
from dkv.protocol.errors import InvalidRequestError
from dkv.protocol.ranges import check_range

_KEYS_PER_SEEK = STEP_US // OPERATION_US
_KEY_LOOKUP_US = 2
_LAST_SUB_REVISION = MAX_SUB_REVISIONS - 1


class Page(NamedTuple):
    """A page of keys, the revision at which it was read, and the unused part of the size limit."""

    revision: int
    result: ListResult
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

    yield_at_us = _begin_step(state, snapshot_id)
    items: list[ListItem] = []
    next_token = b""
    keys = () if op.count_only else _candidate_keys(state, start, end, snapshot_id)
    for key in keys:
        if len(items) >= op.limit or remaining_bytes <= 0:
            next_token = _pack_token(snapshot_id, key, state.incarnation.nonce)
            break
        # `created` and `put_count` are etcd's create_revision and version.
        version_id, created, put_count = unpack_latest(state.key_index.get(key))
        is_leased = key in state.leased_keys.lease_by_key
        # Walk back to the visible version. Versions are immutable, so writes cannot interfere.
        while version_id > snapshot_id:
            successor = state.version(version_id)
            version_id = successor.previous_id
            if version_id <= snapshot_id and successor.version == 1:
                # The key did not exist. Do not read its tombstone, which may have been purged.
                put_count = 0
            elif version_id <= snapshot_id:
                version = state.version(version_id)
                created = version.created
                put_count = version.version
                is_leased = version.lease > 0
            elif state.budget.spent_us >= yield_at_us:
                yield
                yield_at_us = _begin_step(state, snapshot_id)
        if put_count:
            value = None if op.keys_only else state.version(version_id).value
            if is_leased or op.full:
                item: ListItem = _read_full_item(state, version_id, value)
            else:
                item = ListItem(key, value, version_id // MAX_SUB_REVISIONS, created, put_count)
            items.append(item)
            remaining_bytes -= len(key) + len(value or b"") + VERSION_OVERHEAD_BYTES
        state.budget.charge(_KEY_LOOKUP_US)
        if state.budget.spent_us >= yield_at_us:
            yield
            yield_at_us = _begin_step(state, snapshot_id)

    total = len(items)
    if op.count_only or (op.total and next_token):
        total = yield from _count_keys(state, start, end, snapshot_id)
    count = total if op.count_only else len(items)
    if op.total:
        result: ListResult = ListResultWithTotal(items, count, next_token, total, state.revision)
    else:
        result = ListResult(items, count, next_token)
    return Page(revision, result, remaining_bytes)


def _read_full_item(state: State, version_id: int, value: bytes | None) -> FullListItem:
    version = state.version(version_id)
    return FullListItem(
        key=version.key,
        value=value,
        revision=version.revision,
        created=version.created,
        version=version.version,
        author=version.author,
        wall_ms=version.wall_ms,
        lease=version.lease,
    )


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


def _candidate_keys(state: State, start: bytes, end: bytes, snapshot_id: int) -> Iterator[bytes]:
    """Yield the keys in a range that may exist at the snapshot. The state may change meanwhile."""
    while True:
        # Keys that were deleted after the snapshot must be listed too, so each seek (`between`) may
        # scan those deletions. Charge a microsecond for every eight of them.
        deletion_ids = state.keys.deletions.ids
        deletion_count = len(deletion_ids) - bisect_right(deletion_ids, snapshot_id)
        state.budget.charge(min(deletion_count, KEYS_PER_STEP) // 8)
        keys = list(islice(state.keys.between(start, end, snapshot_id), _KEYS_PER_SEEK))
        yield from keys
        if len(keys) < _KEYS_PER_SEEK:
            return
        start = keys[-1] + b"\0"


def _count_keys(state: State, start: bytes, end: bytes, snapshot_id: int) -> Steps[int]:
    steps = state.keys.count(start, end, snapshot_id)
    # Counting the live keys takes about a microsecond per thousand keys.
    state.budget.charge(len(state.key_index) // 1_000)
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
