"""The revisions that a cluster skips when it is restored from a backup.

A restore loses the writes made after the backup, but clients may still hold their revisions as a
watch position, the snapshot of a paginated list, or a fencing token. The restored cluster must not
reuse those revisions. It jumps to a higher revision, records the gap, and rejects any revision
inside the gap as compacted.

The jump is decided in two steps:

1. `dkv restore` makes a provisional jump, and records the gaps in the restored state, which must
   be identical on all members. The command runs on each member at a different time, so this jump
   cannot depend on a clock.
2. Before it serves any client, the new cluster commits a BOOTSTRAPPED entry, which carries the
   first leader's clock to all members. Applying it replaces the provisional jump: the revision
   becomes the number of microseconds since 2020. No cluster writes a million revisions per second,
   so this exceeds every revision of every earlier cluster, even those that are not in the backup.
"""

from collections.abc import Iterable
from typing import NamedTuple

from dkv.limits import MAX_REVISION, MAX_WATCH_AHEAD_REVISIONS
from dkv.packing import pack, unpack

# Applying the BOOTSTRAPPED entry depends on these constants, so a change needs a new feature level.
FIXED_JUMP = 10**9  # The minimum jump without a usable clock.
_JUMP_SPREAD = 2**40  # A jump without a clock exceeds FIXED_JUMP by less than this.
# 2020-01-01 UTC. Microseconds since 1970 would exceed MAX_REVISION as early as 2041.
_EPOCH_MS = 1_577_836_800_000
_REVISIONS_PER_MS = 1_000
# The highest revision to jump to, which leaves room for later writes. It corresponds to 2082.
_MAX_CLOCK_REVISION = MAX_REVISION - 2**48

MAX_RESTORABLE_REVISION = MAX_REVISION - 4 * _JUMP_SPREAD
# Bounds the time that checking a revision takes.
_MAX_GAPS = 64


class Gap(NamedTuple):
    """Consecutive revisions, both ends included, that may belong to a lost history."""

    first: int
    last: int


class RevisionGaps(NamedTuple):
    """A cluster's gaps in ascending order. They do not overlap, but may be adjacent."""

    ranges: tuple[Gap, ...] = ()

    def pack(self) -> bytes:
        """Serialize the gaps."""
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
        earlier_gaps = [gap for gap in self.ranges if gap.first <= revision]
        return revision - sum([min(gap.last, revision) - gap.first + 1 for gap in earlier_gaps])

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
        """Return the lowest revision, at or above `start`, at which a watch may begin.

        A client that resumes a watch at `start` has already seen the revisions before it.
        Suppose that the gap is 101 to 200. A watch may begin at 101, because revision 100 is in the
        backup. It may not begin at 102 to 200, because its client has then seen a lost write. The
        result in that case is 201, the revision at which the restored cluster started.
        """
        return self.next_valid(start) if self.is_lost(start - 1) else start

    def is_far_ahead(self, start: int, current: int) -> bool:
        """Return whether a watch's start revision comes from a cluster that jumped further.

        The client may know the revision from an earlier restored cluster. That cluster can be ahead
        of this one if a clock was wrong. Unless it is rejected, the watch would wait silently for
        years to reach its start revision.
        """
        return bool(self.ranges) and start > current + MAX_WATCH_AHEAD_REVISIONS


NO_GAPS = RevisionGaps()


def unpack_gaps(packed: bytes) -> RevisionGaps:
    """Read the output of `RevisionGaps.pack`. Empty bytes mean no gaps."""
    return gaps_from_pairs(unpack(packed)) if packed else NO_GAPS


def gaps_from_pairs(pairs: Iterable[Iterable[int]]) -> RevisionGaps:
    """Build gaps from the [first, last] pairs of a decoded message."""
    return RevisionGaps(tuple([Gap(first, last) for first, last in pairs]))


def merge_gaps(gaps: Iterable[Gap]) -> tuple[Gap, ...]:
    """Sort gaps and merge those that overlap.

    If too many gaps remain, the oldest are merged as well. The valid revisions between them are
    then rejected as compacted, which is safe.
    """
    merged: list[Gap] = []
    for gap in sorted(gaps):
        if merged and gap.first <= merged[-1].last:
            merged[-1] = Gap(merged[-1].first, max(merged[-1].last, gap.last))
        else:
            merged.append(gap)
    excess = len(merged) - _MAX_GAPS
    if excess > 0:
        merged[: excess + 1] = [Gap(merged[0].first, merged[excess].last)]
    return tuple(merged)


def clock_revision(backup_revision: int, timestamp_ms: int) -> int | None:
    """Convert a time to the revision that a restored cluster jumps to.

    Args:
        backup_revision: The last revision in the backup.
        timestamp_ms: The current Unix time.

    Returns:
        The revision, or None if the clock is implausibly far ahead or would not move the revision
        forward.
    """
    revision = (timestamp_ms - _EPOCH_MS) * _REVISIONS_PER_MS
    return revision if backup_revision + 1 < revision <= _MAX_CLOCK_REVISION else None


def clockless_revision(backup_revision: int, variation: int) -> int:
    """Return the revision to jump to without a usable clock.

    This is the provisional jump of `dkv restore`, and also the final jump if the first leader's
    clock is implausible.

    Args:
        backup_revision: The last revision in the backup.
        variation: Any number that differs between restores, so that two clusters restored from
            one backup do not use the same revisions.
    """
    return backup_revision + FIXED_JUMP + variation % _JUMP_SPREAD


def final_gaps(provisional: RevisionGaps, timestamp_ms: int) -> RevisionGaps:
    """Return the final gaps of a restored cluster, whose revisions continue after the last gap.

    Args:
        provisional: The gaps that `dkv restore` has stored.
        timestamp_ms: The Unix time in the BOOTSTRAPPED entry.
    """
    ranges = provisional.ranges
    backup_revision = ranges[-1].first - 1
    target = clock_revision(backup_revision, timestamp_ms)
    if target is None:
        target = clockless_revision(backup_revision, timestamp_ms * _REVISIONS_PER_MS)
    return RevisionGaps((*ranges[:-1], Gap(backup_revision + 1, target - 1)))
