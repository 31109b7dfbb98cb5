"""The revisions that a restored cluster skips, and how far it skips.

A restore loses the writes after its backup, but clients still hold their revisions: as the position
of a watch, the snapshot of a paged list, or a fencing token. So the restored cluster never uses
those numbers again. It jumps to a higher revision, remembers the gap, and answers `compacted` to a
client that comes with a revision inside it.

The jump is decided in two steps:

1. `dkv restore` runs once per member, at different times, so it cannot use a clock. It makes a
   provisional jump, and puts the gaps into the genesis entry, on which all members must agree.
2. The OPENED entry carries the first leader's clock to all members before any client is served.
   From feature level 4 on, applying it replaces the provisional jump: the revision becomes the
   number of microseconds since 2020. No cluster writes a million revisions per second, so this
   exceeds every revision of every earlier cluster, including those that the backup never knew.
"""

from collections.abc import Iterable
from typing import NamedTuple

from dkv.ids import BACKUP_DIGEST_BYTES, ClusterSeed
from dkv.limits import MAX_REVISION, MAX_WATCH_AHEAD_REVISIONS
from dkv.packing import pack, unpack

# These decide what OPENED does, so changing one needs a new feature level.
FIXED_JUMP = 10**9  # the whole jump in 0.3 and 0.4; now the smallest one without a usable clock
_JUMP_SPREAD = 2**40
_EPOCH_MS = 1_577_836_800_000  # 2020-01-01 UTC; counted from 1970, revisions would run out in 2041
_REVISIONS_PER_MS = 1_000
_CLOCK_REVISION_MAX = MAX_REVISION - 2**48  # in 2082; the rest is left for writes

MAX_RESTORABLE_REVISION = MAX_REVISION - 4 * _JUMP_SPREAD
_GAPS_MAX = 64  # bounds the size of the genesis entry


class Gap(NamedTuple):
    """Consecutive revisions, both ends included, that may belong to a lost history."""

    first: int
    last: int


class RevisionGaps(NamedTuple):
    """A cluster's gaps in ascending order. They do not overlap, but may be adjacent."""

    ranges: tuple[Gap, ...] = ()

    def pack(self) -> bytes:
        return pack(self.ranges)

    def is_lost(self, revision: int) -> bool:
        """Return whether a revision is inside a gap."""
        return self.next_valid(revision) != revision

    def next_valid(self, revision: int) -> int:
        """Return the lowest revision from this one on that is outside the gaps."""
        for gap in self.ranges:
            if gap.first <= revision <= gap.last:
                revision = gap.last + 1
        return revision

    def count_through(self, revision: int) -> int:
        """Return the number of revisions up to and including this one, not counting gaps."""
        passed = [gap for gap in self.ranges if gap.first <= revision]
        return revision - sum([min(gap.last, revision) - gap.first + 1 for gap in passed])

    def count_back(self, revision: int, steps: int) -> int:
        """Return the revision `steps` before this one, not counting gaps; at least 0.

        A revision inside a gap stands for the last one before that gap.
        """
        result = revision - steps
        for gap in reversed(self.ranges):
            if gap.first <= revision and result <= gap.last:
                result -= min(gap.last, revision) - gap.first + 1
        return max(result, 0)

    def first_watchable(self, start: int) -> int:
        """Return the lowest revision from `start` on at which a watch may begin.

        Both edges of a gap are allowed. A watch from its first revision has seen only the backup,
        and a client can have the revision after the gap only from this cluster.
        """
        return self.next_valid(start) if self.is_lost(start - 1) else start

    def is_far_ahead(self, start: int, current: int) -> bool:
        """Return whether a watch from `start` comes from a cluster that jumped further.

        That takes a wrong clock or a held feature level. The watch would wait silently for years.
        """
        return bool(self.ranges) and start > current + MAX_WATCH_AHEAD_REVISIONS


NO_GAPS = RevisionGaps()


def unpack_gaps(packed: bytes) -> RevisionGaps:
    """Read the output of `RevisionGaps.pack`. Empty bytes mean no gaps."""
    return gaps_from_pairs(unpack(packed)) if packed else NO_GAPS


def gaps_from_pairs(pairs: Iterable[Iterable[int]]) -> RevisionGaps:
    """Build gaps from the [first, last] pairs of a decoded message."""
    return RevisionGaps(tuple([Gap(first, last) for first, last in pairs]))


def genesis_gaps(seed: ClusterSeed) -> RevisionGaps:
    """Return the gaps that `dkv restore` has put into a cluster's genesis entry."""
    return unpack_gaps(seed.backup[BACKUP_DIGEST_BYTES:])


def merge_gaps(gaps: Iterable[Gap]) -> tuple[Gap, ...]:
    """Sort gaps and join those that overlap.

    If there are too many, the oldest become one. Refusing a valid revision is safe.
    """
    merged: list[Gap] = []
    for gap in sorted(gaps):
        if merged and gap.first <= merged[-1].last:
            merged[-1] = Gap(merged[-1].first, max(merged[-1].last, gap.last))
        else:
            merged.append(gap)
    excess = len(merged) - _GAPS_MAX
    if excess > 0:
        merged[: excess + 1] = [Gap(merged[0].first, merged[excess].last)]
    return tuple(merged)


def clock_revision(backup_revision: int, wall_ms: int) -> int | None:
    """Return the revision for a Unix time, or None if a restore cannot jump to it.

    It cannot if the time is absurd, or earlier than the time of a jump that the backup contains.
    """
    revision = (wall_ms - _EPOCH_MS) * _REVISIONS_PER_MS
    return revision if backup_revision + 1 < revision <= _CLOCK_REVISION_MAX else None


def fallback_revision(backup_revision: int, variation: int) -> int:
    """Return the revision to jump to without a usable clock.

    Args:
        backup_revision: The last revision in the backup.
        variation: Any number that differs between restores, so that two clusters restored from
            one backup do not use the same revisions.
    """
    return backup_revision + FIXED_JUMP + variation % _JUMP_SPREAD


def final_gaps(provisional: RevisionGaps, revision: int, wall_ms: int) -> RevisionGaps:
    """Return the gaps with which a restored cluster opens. It continues after the last one.

    Args:
        provisional: The gaps of the genesis entry; none if `dkv restore` was of 0.3 or 0.4.
        revision: The revision after the provisional jump.
        wall_ms: The Unix time in the OPENED entry.
    """
    ranges = provisional.ranges
    backup_revision = ranges[-1].first - 1 if ranges else revision - FIXED_JUMP
    target = clock_revision(backup_revision, wall_ms)
    if target is None:
        target = fallback_revision(backup_revision, wall_ms * _REVISIONS_PER_MS)
    return RevisionGaps((*ranges[:-1], Gap(backup_revision + 1, target - 1)))
