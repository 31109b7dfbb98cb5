"""Incrementally purge the versions that a compaction has made unreachable.

Each write to a key stores a version, whose id combines its revision and sub-revision. A revision
spans `MAX_SUB_REVISIONS` ids, and `State.compacted_id` is the highest id of the compacted revision.

The compacted revision is replicated state. Purging, the physical deletion of old versions, is
local: every replica proceeds at its own pace, and no response depends on its progress.

Up to the compacted revision, all superseded versions and all tombstones can be purged. Each round
scans part of the store, finds superseded versions through the `previous_id` of their successors,
deletes them, and then advances `State.purged_id`. A round that a crash interrupts is repeated, and
skips the versions that are already gone.

The tombstones of the compacted revision itself are kept, because a watch may start at that
revision. They can be purged after the next compaction, but by then the scan has passed them. Each
round therefore rescans the last revision of the previous round.
"""

from collections.abc import Generator, Iterator
from typing import NamedTuple

from dkv.kv.state import State
from dkv.kv.steps import STEP_SIZES
from dkv.limits import MAX_SUB_REVISIONS

# A round collects many ids, so that versions that are adjacent on disk are deleted together.
_IDS_PER_ROUND = 4_096
# With large values, scanning for that many ids would free nothing for a long time.
_SCANS_PER_ROUND = 64


class _Garbage(NamedTuple):
    """The result of one round's scan.

    Attributes:
        ids: The ids of the versions to delete.
        tombstone_keys: The keys of the tombstones among those versions, by id.
        last_scanned_id: The id at which the scan stopped.
    """

    ids: list[int]
    tombstone_keys: dict[int, bytes]
    last_scanned_id: int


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
    garbage = yield from _find_garbage(state)
    state.begin_purge(garbage.last_scanned_id)
    # Pop the lowest ids first. If a tombstone were deleted before the older versions of its key, a
    # crash in between would resurrect the key.
    stack = sorted(garbage.ids, reverse=True)
    while stack:
        count = state.drop_versions(list(reversed(stack[-drops_per_step:])))
        for _ in range(count):
            version_id = stack.pop()
            if version_id in garbage.tombstone_keys:
                state.keys.purge_tombstone(garbage.tombstone_keys[version_id], version_id)
        yield count
    state.finish_purge(garbage.last_scanned_id)
    yield 0


def _find_garbage(state: State) -> Generator[int, None, _Garbage]:
    # Use one bound for the whole round. If a new compaction raised it midway, the scan would move
    # on past the tombstones that it had kept at the old bound, and no round would return to them.
    compacted_id = state.compacted_id
    position = max(state.purged_id - MAX_SUB_REVISIONS, 0)
    ids: list[int] = []
    tombstone_keys: dict[int, bytes] = {}
    scans = 0
    while position < compacted_id:
        if position > state.purged_id and (len(ids) >= _IDS_PER_ROUND or scans >= _SCANS_PER_ROUND):
            break
        scans += 1
        versions = state.store.scan(position, through=compacted_id)
        for version in versions:
            # As in etcd, `version` is 1 for the write that creates a key. Its predecessor can only
            # be a tombstone, and tombstones are collected below.
            if version.version != 1:
                ids.append(version.previous_id)
            if version.value is None and version.id <= compacted_id - MAX_SUB_REVISIONS:
                ids.append(version.id)
                tombstone_keys[version.id] = version.key
        position = versions[-1].id if versions else compacted_id
        yield 0
    return _Garbage(ids, tombstone_keys, position)
