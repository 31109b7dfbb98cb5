"""One poll of a watch: its range, how far it has come in history, and its answer.

A node remembers nothing between two polls. The cursor in the answer is all that the next one needs,
at any node. Events and progress are in the same answer, so progress cannot overtake an event.
"""

from itertools import islice
from typing import Any

from dkv.errors import Code
from dkv.kv.key_index import latest_id
from dkv.kv.response import OperationRejectedError, pack_response
from dkv.kv.state import State
from dkv.kv.version import Version, last_id_in, version_bytes
from dkv.limits import INT_MAX, MAX_SUB_REVISIONS, MS, WATCH_RESPONSE_BYTES
from dkv.protocol import ops
from dkv.protocol.cursor import Cursor, read_cursor
from dkv.protocol.errors import InvalidRequestError
from dkv.protocol.ranges import check_range

FEW = 256  # so many keys or recent changes are searched faster than a slice of history
_ONLY = ("", "puts", "deletes")


class WatchPoll:
    """`op` has the arguments of `watch`. Every change in the range up to the id `after` was
    told, or is not wanted. Raises `InvalidRequestError` or `OperationRejectedError`."""

    def __init__(self, state: State, op: ops.Watch) -> None:
        self.range: tuple[bytes, bytes] = op.start, op.end
        self._limit = op.limit
        self._only = op.only
        self._previous = op.previous
        self._access: int = op.access
        check_range(*self.range)
        if self._only not in _ONLY:
            raise InvalidRequestError(Code.BAD_REQUEST, "`only` must be puts or deletes")
        self._has_many = False  # keys or changes, so `ids_by_keys` has failed
        self.after = state.last_id
        if op.cursor:
            if op.revision:
                raise InvalidRequestError(Code.BAD_REQUEST, "`cursor` excludes `revision`")
            cluster, self.after = read_cursor(op.cursor)
            if cluster != state.incarnation.cluster:
                raise self.compacted(state)
        elif op.revision:
            self.after = min(last_id_in(op.revision - 1), INT_MAX)
            if self.is_before_history(state, self.after + 1):
                raise self.compacted(state)
            self._check_not_lost(state, op.revision)

    def _check_not_lost(self, state: State, start: int) -> None:
        """Refuse a watcher that has seen writes which a restore has lost.

        Cursors need no such check, because they name their cluster.
        """
        gaps = state.incarnation.gaps
        first = gaps.first_watchable(start)
        if gaps.is_far_ahead(start, state.revision):
            first = state.revision
        if first != start:
            raise OperationRejectedError(Code.COMPACTED, first + bool(self._previous))

    def _first_revision(self, state: State) -> int:
        """The versions that the compacted revision has replaced are deleted, its own are not."""
        return max(state.compacted_revision + bool(self._previous), 1)

    def is_before_history(self, state: State, version_id: int) -> bool:
        """Whether compaction may delete what an event at this id needs."""
        return version_id // MAX_SUB_REVISIONS < self._first_revision(state)

    def has_other_access(self, state: State) -> bool:
        """Whether the caller has named a version of the rights, and it is not the state's."""
        return self._access != 0 and self._access != state.access.version

    def compacted(self, state: State) -> OperationRejectedError:
        first = state.incarnation.gaps.first_watchable(state.compacted_revision)
        return OperationRejectedError(Code.COMPACTED, max(first + bool(self._previous), 1))

    def ids_by_keys(self, state: State) -> list[int] | None:
        """Return all changes in the range that were not passed yet, by following the versions of
        its keys. Returns None if there are many keys or changes, or compaction may hide some."""
        (start, end), index = self.range, state.key_index
        if self.after < state.compacted_id:
            is_unchanged = end == start + b"\0" and 0 < latest_id(index.get(start)) <= self.after
            return [] if is_unchanged else None
        if self._has_many:
            return None
        keys = [*islice(state.keys.between(start, end, self.after), FEW + 1)]
        state.budget.charge(len(keys) // 2)
        if len(keys) > FEW:
            self._has_many = True
            return None
        ids = [version_id for key in keys if (version_id := latest_id(index[key])) > self.after]
        end_us = state.budget.spent_us + MS
        for version_id in ids:  # it grows meanwhile
            if state.budget.spent_us > end_us:
                self._has_many = True
                return None
            if (previous := state.version(version_id).previous_id) > self.after:
                ids.append(previous)
        return sorted(ids)

    def read(self, state: State, ids: list[int], through: int) -> tuple[list[Any], int]:
        """Move on to the id `through`, or until an answer is full. `ids` are all changes in the
        range on the way there. Returns the events, and the bytes that were read."""
        events: list[tuple[Any, ...]] = []
        size = 0
        for version_id in ids:
            if len(events) >= self._limit or size >= WATCH_RESPONSE_BYTES:
                through = version_id - 1
                break
            version = state.store.version(version_id)
            size += version_bytes(version)
            if self._only in ("", "puts" if version.version else "deletes"):
                before = self._replaced(state, version)
                size += version_bytes(before) if before else 0
                events.append(
                    (
                        *version.to_item(),
                        version_id % MAX_SUB_REVISIONS,
                        before and before.to_item(),
                    )
                )
        self.after = max(self.after, through)
        return events, size

    def _replaced(self, state: State, version: Version) -> Version | None:
        is_wanted = self._previous and version.version != 1
        return state.store.version(version.previous_id) if is_wanted else None

    def pack_response(self, state: State, events: list[tuple[Any, ...]]) -> bytes:
        cursor = Cursor(state.incarnation.cluster, self.after)
        result = events, cursor.pack(), cursor.through, cursor.is_at_revision_end
        more = (state.access.version,) if self._access else ()
        return pack_response(state.revision, ((*result, *more),))


def watch_from_now(state: State, op: ops.Watch) -> bytes:
    """Answer a watch without revision and cursor: it gets the cursor of the present."""
    return WatchPoll(state, op).pack_response(state, [])
