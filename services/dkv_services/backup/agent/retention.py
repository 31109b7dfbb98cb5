"""Decide which objects of a timeline are no longer needed.

The retention period ends at the agent's time or at the cluster's last write, whichever is earlier.
So neither a clock that jumps ahead nor a backup that has stopped deletes good objects, and nothing
more expires while a cluster is idle. A bucket's lifecycle rules would delete the only base of such
a cluster. Keeping a number of bases would shorten the history after a burst of writes.
"""

from itertools import takewhile
from operator import attrgetter
from typing import NamedTuple

from dkv_services.backup.catalog import BackupObject, Kind, Timeline

# The agent cannot read a base to check it, so it never relies on a single one.
_MIN_BASES = 2

_base_order = attrgetter("revision", "log_index", "created_ms")


class Period(NamedTuple):
    """The retention period, in Unix milliseconds."""

    cutoff_ms: int
    now_ms: int

    def includes(self, item: BackupObject) -> bool:
        """Return whether an object is from this period by the agent's clock or the leader's."""
        return any(self.cutoff_ms < ms <= self.now_ms for ms in (item.created_ms, item.time_ms))


def expired_objects(timeline: Timeline, period: Period) -> list[list[BackupObject]]:
    """Return the objects that no restore point since the cutoff needs.

    The newest base at or before the cutoff is kept, with everything after it. An object is thus
    only ever deleted in favour of newer bases, so agents with different listings or cutoffs cannot
    delete all bases between them.

    Args:
        timeline: The objects.
        period: The retention period.

    Returns:
        Non-empty batches, each of which must be deleted completely before the next. Bases come
        first, because a base that outlived its segments would look like a damaged backup.
    """
    oldest_kept = _oldest_needed_base(timeline, period)
    if oldest_kept is None:
        return []
    bases = [base for base in timeline.bases if _base_order(base) < _base_order(oldest_kept)]
    history = [
        item for item in timeline.segments + timeline.gaps if item.revision <= oldest_kept.revision
    ]
    unused_rules = _unused_access_objects(timeline, oldest_kept, {*bases, *history})
    return [batch for batch in (bases, history, unused_rules) if batch]


def _oldest_needed_base(timeline: Timeline, period: Period) -> BackupObject | None:
    cutoff_ms = period.cutoff_ms
    # Whatever its own times say, a base is not old if a lower revision is recent.
    earlier = takewhile(lambda base: not period.includes(base), timeline.bases)
    # A base has to be old by both the agent's clock and the leader's.
    old_bases = [base for base in earlier if max(base.created_ms, base.time_ms) <= cutoff_ms]
    if not old_bases:
        return None
    needed = [old_bases[-1], *timeline.bases[-_MIN_BASES:]]
    # A base is of no use to the recipients of another agent, who cannot decrypt it.
    newest_by_recipients = {base.recipients_tag: base for base in old_bases}
    active_recipients = {
        segment.recipients_tag
        for segment in timeline.segments
        if min(segment.created_ms, segment.time_ms) > cutoff_ms
    }
    needed += [base for tag, base in newest_by_recipients.items() if tag in active_recipients]
    return min(needed, key=_base_order)


def _unused_access_objects(
    timeline: Timeline, oldest_kept: BackupObject, expired: set[BackupObject]
) -> list[BackupObject]:
    in_use = {
        (item.access_tag, item.recipients_tag)
        for item in timeline.objects
        if item.kind in (Kind.SNAPSHOT, Kind.CHANGES) and item not in expired
    }
    return [
        item
        for item in timeline.access_objects
        if item.log_index < oldest_kept.log_index
        and (item.access_tag, item.recipients_tag) not in in_use
    ]
