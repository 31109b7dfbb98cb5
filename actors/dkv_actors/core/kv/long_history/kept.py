"""The versions of the long history, which a replica needs to know only in order to purge them.

Reads follow each key's links instead.
"""

from bisect import bisect_right
from collections.abc import Sequence
from operator import not_

from dkv._limits import KIB, MAX_SUB_REVISIONS
from dkv._protocol.long_history import Cut
from dkv_actors.core.kv.long_history.floors import Floors
from dkv_actors.core.kv.old_versions import OldVersions
from dkv_actors.core.kv.steps import KEYS_PER_STEP

# What each version counts beyond its key and value, so that one limit also bounds the memory that
# the long history takes, and the time to load it.
VERSION_BYTES = 2 * KIB


class Kept:
    """The compacted versions that a round of purging has spared.

    Args:
        floors: The floors that decide, or None if there is no long history.

    Attributes:
        floors: The argument.
        batches: The versions, in batches that one step can handle.
        size: What they count towards the limit.
        tombstones: How many of them are deletions.
        cuts: What a leader should cut, as long as `floors` are the current ones.
    """

    def __init__(self, floors: Floors | None = None) -> None:
        self.floors = floors
        self.batches: list[OldVersions] = []
        self.size = 0
        self.tombstones = 0
        self.cuts: Sequence[Cut] = ()

    def successor(self) -> Kept:
        """Return a copy to which more versions can be added."""
        kept = Kept(self.floors)
        kept.batches = self.batches.copy()
        kept.size = self.size
        kept.tombstones = self.tombstones
        kept.cuts = self.cuts
        return kept

    def sift(self, versions: OldVersions) -> OldVersions:
        """Add the versions that the floors spare, and return the others."""
        if self.floors is None:
            return versions
        starts, revisions = self.floors.starts, self.floors.revisions
        is_spared = [
            end_id // MAX_SUB_REVISIONS > revisions[bisect_right(starts, name) - 1]
            for end_id, name in zip(versions.end_ids, versions.names, strict=True)
        ]
        self._add(versions.select(is_spared))
        return versions.select(list(map(not_, is_spared)))

    def _add(self, versions: OldVersions) -> None:
        self.size += sum(versions.sizes) + VERSION_BYTES * len(versions.ids)
        self.tombstones += sum(map(int.__eq__, versions.ids, versions.end_ids, strict=True))
        if self.batches and len(self.batches[-1].ids) + len(versions.ids) <= KEYS_PER_STEP:
            self.batches[-1] = self.batches[-1].joined(versions)
        elif versions.ids:
            self.batches.append(versions)
