"""Decide which objects of a timeline are no longer needed."""

from operator import attrgetter

from dkv.backup.catalog import BackupObject, Kind, Timeline

_base_order = attrgetter("revision", "log_index", "created_ms")


def expired_objects(timeline: Timeline, cutoff_ms: int) -> list[list[BackupObject]]:
    """Return the objects that no restore point since the cutoff needs.

    The newest base at or before the cutoff is kept, with everything after it. An object is thus
    only ever deleted in favour of a newer base, so agents with different listings or cutoffs
    cannot delete all bases between them.

    Args:
        timeline: The objects.
        cutoff_ms: The start of the retention period, in Unix milliseconds.

    Returns:
        Non-empty batches, each of which must be deleted completely before the next. Bases come
        first, because a base that outlived its segments would look like a damaged backup.
    """
    # A base has to be old by both the agent's clock and the leader's.
    old_bases = [base for base in timeline.bases if max(base.created_ms, base.time_ms) <= cutoff_ms]
    if not old_bases:
        return []
    oldest_kept = old_bases[-1]
    bases = [base for base in timeline.bases if _base_order(base) < _base_order(oldest_kept)]
    history = [
        item for item in timeline.segments + timeline.gaps if item.revision <= oldest_kept.revision
    ]
    unused_rules = _unused_access_objects(timeline, oldest_kept, {*bases, *history})
    return [batch for batch in (bases, history, unused_rules) if batch]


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
