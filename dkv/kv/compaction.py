"""Delete the versions that no read can reach after a compaction, a few at a time.

The revision at which history ends is replicated state (`State.compacted`). How far a replica has
come with deleting is local, and no answer depends on it.

Up to the compacted revision, every version with a successor may be deleted, and so may every
tombstone. A scan finds a superseded version through its successor, which names it as `previous`.
`State.swept` is the row through which the scan has come and everything found was deleted.

The tombstones of the compacted revision itself stay, because a watch may begin there. So each round
scans the last revision of the round before again.

The rows found in one round are sorted and deleted in ascending order. So a tombstone is never
deleted before the versions that it hides: a crash in between would bring those back. An interrupted
round starts again, and skips what is already deleted.

Each step also lets the store close the gaps between the versions that are left.
"""

from typing import TYPE_CHECKING

from dkv.kv.key_index import row_of
from dkv.kv.store import SUM_MASK
from dkv.kv.version import version_bytes
from dkv.limits import (
    COMPACTION_ROUND_ROWS,
    COMPACTION_SLICE_BYTES,
    COMPACTION_STEP_DROPS,
    INT_MAX,
    SUB_MAX,
)
from dkv.release import TXN_LEVEL

if TYPE_CHECKING:
    from dkv.kv.state import State

_DROP_ROWS = 64  # rows passed to the store in one call


class Compaction:
    def __init__(self, state: "State", step_drops: int = COMPACTION_STEP_DROPS) -> None:
        self._state, self._step_drops = state, step_drops
        self._begin()

    def _begin(self) -> None:
        self._scanned = max(self._state.swept - SUB_MAX, 0)  # the row that this round has reached
        self._floor = self._kept_after = 0  # fixed per round, so that no tombstone is passed over
        self._dead: list[int] = []  # rows to delete
        self._tombstones: dict[int, bytes] = {}  # row → key of the tombstones among them
        self._dropping = False

    @property
    def is_due(self) -> bool:
        return self._state.swept < self._state.floor or self._state.store.is_thinned

    def held_back_bytes(self) -> int:
        """Return the size of the tombstones that can only be deleted after a further revision. The
        quota must not count them: there may be no key left whose deletion would make one."""
        state = self._state
        if state.compacted < state.revision:
            return 0
        last = state.store.scan(state.floor - SUB_MAX, INT_MAX, state.floor)
        return sum([version_bytes(version) for version in last if version[2] is None])

    def step(self) -> int:
        """Scan one slice, or delete some of the rows found. Returns the number of versions
        deleted."""
        state, deleted = self._state, 0
        if self._dropping:
            deleted = self._drop()
        elif state.swept < state.floor:
            self._find()
        state.store.merge()
        return deleted

    def _find(self) -> None:
        state = self._state
        if not self._floor:
            self._floor = state.floor
            self._kept_after = state.floor - (SUB_MAX if state.checker.level >= TXN_LEVEL else 0)
        floor = self._floor
        found = state.store.scan(self._scanned, COMPACTION_SLICE_BYTES)
        scanned = floor
        for row, key, _value, _created, version, *_rest, previous in found:
            if row > floor:
                scanned = floor
                break
            scanned = row
            if version != 1:  # version 1 has no predecessor, or a tombstone, which is found itself
                self._dead.append(previous)
            if not version and row <= self._kept_after:
                self._dead.append(row)
                self._tombstones[row] = key
        self._scanned = scanned
        is_full = len(self._dead) >= COMPACTION_ROUND_ROWS and scanned > state.swept
        self._dropping = scanned == floor or is_full
        if self._dropping:
            state.deleting = max(state.deleting, scanned)
            self._dead.sort(reverse=True)  # `_drop` takes the lowest rows, from the end

    def _drop(self) -> int:
        state, deleted = self._state, 0
        for _ in range(self._step_drops):
            if not self._dead:
                state.swept = self._scanned
                self._begin()
                break
            rows = self._dead[: -_DROP_ROWS - 1 : -1]
            count, gone = state.store.drop(rows)
            state.row_sum = (state.row_sum - gone) & SUM_MASK
            self._forget(rows[:count])
            del self._dead[-count:]
            deleted += count
        return deleted

    def _forget(self, rows: list[int]) -> None:
        """Remove the keys of which only a tombstone was left."""
        key_index = self._state.key_index
        for row in rows:
            key = self._tombstones.pop(row, None)
            if key is not None and row_of(key_index.get(key, 0)) == row:
                del key_index[key]
                self._state.keys.remove(key)
