"""Delete the versions that no read can reach after a compaction, a few at a time.

The revision at which history ends is replicated state (`State.compacted`). How far a replica has
come with deleting is local, and no answer depends on it.

Up to the compacted revision, every version with a successor may be deleted, and so may every
tombstone. A scan finds a superseded version through its successor, which names it as `previous`.
`State.purged_id` is the id through which the scan has come and everything found was deleted.

The tombstones of the compacted revision itself stay, because a watch may begin there. So each round
scans the last revision of the round before again.

The ids found in one round are sorted and deleted in ascending order. So a tombstone is never
deleted before the versions that it hides: a crash in between would bring those back. An interrupted
round starts again, and skips what is already deleted.

Each step also lets the store close the gaps between the versions that are left.
"""

from collections.abc import Generator, Iterator

from dkv.kv.key_index import latest_id
from dkv.kv.state import State
from dkv.kv.steps import STEP_SIZES
from dkv.kv.store import SUM_MASK
from dkv.kv.version import version_bytes
from dkv.limits import INT_MAX, MAX_SUB_REVISIONS

_DROP_IDS = 64  # ids passed to the store in one call


def is_compaction_due(state: State) -> bool:
    return state.purged_id < state.compacted_id or state.store.needs_merge


def held_back_bytes(state: State) -> int:
    """Return the size of the tombstones that can only be deleted after a further revision. The
    quota must not count them: there may be no key left whose deletion would make one."""
    if state.compacted_revision < state.revision:
        return 0
    last = state.store.scan(state.compacted_id - MAX_SUB_REVISIONS, INT_MAX, state.compacted_id)
    return sum([version_bytes(version) for version in last if version[2] is None])


def compact(state: State, drops: int = STEP_SIZES.compaction_drops) -> Iterator[int]:
    """Work while compaction is due. A step scans one slice, or deletes versions in up to `drops`
    places of the store. Yields the number of versions that each step has deleted."""
    while is_compaction_due(state):
        for deleted in _round(state, drops) if state.purged_id < state.compacted_id else (0,):
            state.store.merge()
            yield deleted


def _round(state: State, drops: int) -> Iterator[int]:
    dead, tombstones, scanned = yield from _find(state)
    state.purging_id = max(state.purging_id, scanned)
    dead.sort(reverse=True)  # the lowest ids go first, from the end
    while dead:
        deleted = 0
        for _ in range(drops):
            ids = dead[: -_DROP_IDS - 1 : -1]
            count, gone = state.store.drop(ids) if ids else (0, 0)
            state.id_sum = (state.id_sum - gone) & SUM_MASK
            for version_id in ids[:count]:
                key = tombstones.get(dead.pop())
                if key is not None and latest_id(state.key_index.get(key)) == version_id:
                    del state.key_index[key]  # only this tombstone was left of it
                    state.keys.deleted.remove(key)
            deleted += count
        yield deleted
    state.keys.creations.forget(scanned)
    state.keys.deletions.forget(scanned)
    state.purged_id = scanned
    yield 0


def _find(state: State) -> Generator[int, None, tuple[list[int], dict[int, bytes], int]]:
    """Return ids to delete, the keys of the tombstones among them, and the last id scanned. It
    collects thousands, so that neighbours go together."""
    floor = state.compacted_id  # fixed per round, so that no tombstone is passed over
    scanned = max(state.purged_id - MAX_SUB_REVISIONS, 0)
    dead: list[int] = []
    tombstones: dict[int, bytes] = {}
    while scanned < floor and (len(dead) < MAX_SUB_REVISIONS or scanned <= state.purged_id):
        found = state.store.scan(scanned, through=floor)
        for version_id, key, _value, _created, version, *_rest, previous in found:
            if version != 1:  # version 1 has no predecessor, or a tombstone, which is found itself
                dead.append(previous)
            if not version and version_id <= floor - MAX_SUB_REVISIONS:
                dead.append(version_id)
                tombstones[version_id] = key
        scanned = found[-1][0] if found else floor
        yield 0
    return dead, tombstones, scanned
