"""One page of a list, as of a revision.

No SQL statement stays open between two steps, and each step checks the compacted revision. So a
compaction ends the page with the error `compacted`, and never makes it too short.
"""

from bisect import bisect_right
from collections.abc import Iterator
from itertools import islice
from typing import Any, NamedTuple

from dkv.errors import Code
from dkv.kv.key_index import unpack_latest
from dkv.kv.response import pack_response
from dkv.kv.state import State
from dkv.kv.steps import OPERATION_US, STEP_US, Steps
from dkv.kv.version import id_at, last_id_in
from dkv.limits import INT_MAX, MAX_LIST_BYTES, MAX_SUB_REVISIONS
from dkv.packing import pack, unpack
from dkv.protocol import ops
from dkv.protocol.errors import InvalidRequestError
from dkv.protocol.ranges import check_range


class PageRead(NamedTuple):
    """`result` is that of `list`. `room` is the number of bytes that are left of the answer."""

    revision: int
    result: tuple[Any, ...]
    room: int


def list_keys(state: State, op: ops.List) -> Steps[bytes]:
    """Return the packed answer to `list`. Raises `InvalidRequestError`."""
    page = yield from read_page(state, op, state.last_id, MAX_LIST_BYTES)
    return pack_response(page.revision, (page.result,))


def read_page(state: State, op: ops.List, through: int, room: int) -> Steps[PageRead]:
    """`op` has the arguments of `list`. The page is as of the id `through`, unless they name
    a revision or have a token: all pages are as of the first one. Raises `InvalidRequestError`."""
    start = op.start
    end = op.end
    check_range(start, end)
    if op.revision:
        if state.incarnation.gaps.is_lost(op.revision):
            raise _lost_revision_error(state, op.revision)
        through = last_id_in(op.revision)
    if op.token:
        through, start, nonce = _read_token(op.token, start, end)
        state.check_nonce(nonce)
    if through // MAX_SUB_REVISIONS > state.revision:
        raise InvalidRequestError(
            Code.FUTURE_REVISION, f"this node is at revision {state.revision}"
        )
    end_us = _begin_step(state, through)
    items: list[tuple[Any, ...]] = []
    token = b""
    for key in () if op.count_only else _keys(state, start, end, through):
        if len(items) >= op.limit or room <= 0:
            token = _pack_token(through, key, state.incarnation.nonce)
            break
        version_id, created, count = unpack_latest(state.key_index.get(key))
        is_leased = key in state.leased_keys.lease_by_key
        while version_id > through:  # versions do not change, so writes do not disturb the walk
            newer = state.version(version_id)
            version_id = newer.previous_id
            if version_id <= through and newer.version == 1:
                count = 0  # at most a tombstone precedes version 1, and that may be gone already
            elif version_id <= through:
                found = state.version(version_id)
                created = found.created
                count = found.version
                is_leased = found.lease > 0
            elif state.budget.spent_us >= end_us:
                yield
                end_us = _begin_step(state, through)
        if count:
            value = None if op.keys_only else state.version(version_id).value
            more = state.version(version_id).to_item()[5:] if is_leased or op.full else ()
            items.append((key, value, version_id // MAX_SUB_REVISIONS, created, count, *more))
            room -= len(key) + len(value or b"") + 32
        state.budget.charge(2)
        if state.budget.spent_us >= end_us:
            yield
            end_us = _begin_step(state, through)
    total = len(items)
    if op.count_only or (op.total and token):
        total = yield from _count(state, start, end, through)
    result = items, total if op.count_only else len(items), token
    more = (total, state.revision) if op.total else ()
    return PageRead(through // MAX_SUB_REVISIONS, (*result, *more), room)


def _lost_revision_error(state: State, revision: int) -> InvalidRequestError:
    if not state.is_bootstrapped:  # the gap is provisional, and the revision may turn out valid
        return InvalidRequestError(
            Code.FUTURE_REVISION, "this node has not caught up with the restore yet"
        )
    message = f"revision {revision} was lost when the cluster was restored"
    return InvalidRequestError(Code.COMPACTED, message)


def _begin_step(state: State, through: int) -> int:
    """Return the `work_us` at which a step ends. Raises `InvalidRequestError` if the id is compacted."""
    if through < state.compacted_id:
        raise InvalidRequestError(
            Code.COMPACTED, f"history begins at revision {state.compacted_revision}"
        )
    return state.budget.spent_us + STEP_US


def _keys(state: State, start: bytes, end: bytes, through: int) -> Iterator[bytes]:
    """As `Keys.between`, but entries may be applied between any two keys."""
    count = STEP_US // OPERATION_US
    while True:
        deletions = state.keys.deletions.ids  # `between` may search the recent ones
        state.budget.charge(min(len(deletions) - bisect_right(deletions, through), STEP_US) // 8)
        keys = list(islice(state.keys.between(start, end, through), count))
        yield from keys
        if len(keys) < count:
            return
        start = keys[-1] + b"\0"


def _count(state: State, start: bytes, end: bytes, through: int) -> Steps[int]:
    steps = state.keys.count(start, end, through)
    state.budget.charge(len(state.key_index) // STEP_US)
    try:
        while True:
            next(steps)
            state.budget.charge(STEP_US)
            yield
            _begin_step(state, through)
    except StopIteration as last:
        return int(last.value)


def _pack_token(version_id: int, key: bytes, nonce: bytes) -> bytes:
    """Without a nonce the token has the form that older nodes read. Then the place in the revision
    is needed only for a list inside a transaction."""
    revision, sub = divmod(version_id, MAX_SUB_REVISIONS)
    if nonce:
        return pack((revision, key, sub, nonce))
    return pack((revision, key) if sub == MAX_SUB_REVISIONS - 1 else (revision, key, sub))


def _read_token(token: bytes, start: bytes, end: bytes) -> tuple[int, bytes, Any]:
    """Return (id, first key, nonce) of a page token. Raises `InvalidRequestError` if it is not a page token,
    or is one of another range."""
    try:
        fields: list[Any] = [*unpack(token, max_array_len=4, max_map_len=0)]
        revision, key, sub, nonce = fields + [MAX_SUB_REVISIONS - 1, b""][len(fields) - 2 :]
    except (ValueError, TypeError) as error:
        raise InvalidRequestError(Code.BAD_REQUEST, "`token` is not a page token") from error
    is_typed = type(revision) is type(sub) is int and type(key) is bytes
    if not (is_typed and 0 <= revision <= INT_MAX and 0 <= sub < MAX_SUB_REVISIONS):
        raise InvalidRequestError(Code.BAD_REQUEST, "`token` is not a page token")
    if key < start or (end and key >= end):
        raise InvalidRequestError(Code.BAD_REQUEST, "`token` is of another range")
    return id_at(revision, sub), key, nonce
