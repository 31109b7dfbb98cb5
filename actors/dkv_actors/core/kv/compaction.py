"""Incrementally purge the versions that a compaction has made unreachable.

The compacted revision is replicated state. Purging, the physical deletion of old versions, is
local: every replica proceeds at its own pace, and no response depends on its progress.

Up to the compacted revision, all superseded versions and all tombstones are garbage. The indexes in
memory name them, so nothing is read from the store. A *round* deletes all garbage that exists when
it starts, in ascending order of ids. This order has three effects:

- Each page of the store is written once, however scattered the writes were.
- A key loses its oldest versions first. A crash therefore neither resurrects it nor breaks its
  chain of versions, and the indexes that are rebuilt at startup name the garbage that is left.
- A write can only replace a lower id. Once the round has passed an id, the garbage of all writes up
  to that id is gone, so `State.purged_id` can follow the round.

The tombstones of the compacted revision itself are kept until the next compaction, because a watch
may start at that revision.

Purging while the entry is applied would stall the cluster, and smaller rounds would rewrite a page
for each version. Finding garbage by reading its successors would save 8 bytes of memory per
version, at three times the CPU time. Because nothing is read, purging verifies no checksums.
"""

from collections.abc import Iterator
from heapq import merge
from itertools import islice

from dkv._limits import MAX_SUB_REVISIONS
from dkv_actors.core.kv.keys import KeyLog
from dkv_actors.core.kv.state import PurgeRound, State
from dkv_actors.core.kv.steps import STEP_SIZES
from dkv_actors.core.kv.usage import Garbage, HistorySize
from dkv_actors.core.limits import TOMBSTONE_KEY_WEIGHT


def is_compaction_due(state: State) -> bool:
    """Return whether there are versions to purge."""
    return state.purged_id < state.compacted_id


def compact(state: State, drops_per_step: int = STEP_SIZES.compaction_drops) -> Iterator[int]:
    """Purge unreachable versions in short steps.

    Args:
        state: The replica's state.
        drops_per_step: The most versions that one step deletes.

    Yields:
        The number of versions that each step deleted.
    """
    while is_compaction_due(state):
        yield from _purge_round(state, drops_per_step)


def _purge_round(state: State, drops_per_step: int) -> Iterator[int]:
    keys = state.keys
    through_id = state.compacted_id
    last_tombstone_id = through_id - MAX_SUB_REVISIONS
    runs = [_tombstones(keys.deletions, state.purged_id, last_tombstone_id)]
    for run in keys.usage.replaced_values(through_id):
        runs.append(run)
        yield 0
    yield from _drop(state, merge(*runs), through_id, drops_per_step)
    while keys.creations.trim(through_id) or keys.deletions.trim(last_tombstone_id):
        yield 0
    state.finish_purge(through_id)
    yield 0


def _tombstones(deletions: KeyLog, purged_id: int, last_id: int) -> Iterator[Garbage]:
    for version_id, key in zip(deletions.ids, deletions.keys, strict=True):
        if version_id > last_id:
            return
        # The tombstones that an earlier round kept for watches already count as purged.
        size = TOMBSTONE_KEY_WEIGHT * len(key) if version_id > purged_id else 0
        yield Garbage(version_id, size, key)


def _drop(
    state: State, garbage: Iterator[Garbage], through_id: int, drops_per_step: int
) -> Iterator[int]:
    purged = HistorySize()
    batch: list[Garbage] = []
    while batch := [*batch, *islice(garbage, drops_per_step - len(batch))]:
        count = state.drop_versions([version.id for version in batch])
        dropped, batch = batch[:count], batch[count:]
        for version in dropped:
            if version.tombstone_key is not None:
                state.keys.purge_tombstone(version.tombstone_key, version.id)
        sizes = [version.size for version in dropped if version.size]
        purged = HistorySize(purged.versions + len(sizes), purged.bytes + sum(sizes))
        state.advance_purge(PurgeRound(through_id, dropped[-1].id), purged)
        yield count
