"""Which revisions a timeline can restore and which it lacks, judging by object names alone."""

from collections.abc import Iterator
from enum import StrEnum
from operator import attrgetter
from typing import NamedTuple

from dkv_services.backup.catalog import Timeline


class SpanStatus(StrEnum):
    """What a repository has of a range of revisions."""

    RESTORABLE = "restorable"
    GAP = "gap"  # The changes were compacted before the agent read them, or have expired.
    MISSING = "missing"  # The objects with the changes have been lost.


class Span(NamedTuple):
    """An inclusive range of revisions. Only a restorable one has times, in Unix milliseconds."""

    status: SpanStatus
    first_revision: int
    last_revision: int
    first_ms: int | None = None
    last_ms: int | None = None


def absent_spans(timeline: Timeline, after: int, revision: int) -> Iterator[Span]:
    """Classify the absent changes above `after`, up to and including `revision`."""
    # Retention deletes what precedes the oldest base, in any order, so nothing there is missing.
    oldest = timeline.bases[0].revision if timeline.bases else 0
    gap_starts = [gap.after for gap in timeline.gaps if gap.revision > after]
    # A gap lasts until the next object, which may start later than its marker says.
    gap_start = after if after < oldest else max(after, min([revision, *gap_starts]))
    if after < gap_start:
        yield Span(SpanStatus.MISSING, after + 1, gap_start)
    if gap_start < revision:
        yield Span(SpanStatus.GAP, gap_start + 1, revision)


def find_spans(timeline: Timeline) -> list[Span]:
    """Return the restorable ranges and the absent changes since the oldest base, in order."""
    if not timeline.bases:
        return []
    spans: list[Span] = []
    end = timeline.revision
    covered = [(item.after, item.revision) for item in timeline.segments]
    covered += [(base.revision, base.revision) for base in timeline.bases]
    reached = timeline.bases[0].revision
    for after, revision in sorted([*covered, (end, end)]):
        if after > reached:
            spans += absent_spans(timeline, reached, after)
        reached = max(reached, revision)
    spans += [Span(SpanStatus.RESTORABLE, *restorable) for restorable in timeline.ranges]
    return sorted(spans, key=attrgetter("first_revision"))


class Problem(NamedTuple):
    """Damage to a timeline.

    Attributes:
        name: The object's name, or a pattern for it if the object is missing.
        reason: What is wrong.
        revision: The first revision that the object serves to restore, or None for all of them.
    """

    name: str
    reason: str
    revision: int | None = None


def describe_missing_changes(timeline: Timeline, span: Span) -> Problem:
    """Return the problem for a span whose status is `MISSING`."""
    return Problem(
        f"{timeline.cluster.hex()}/*-changes-*-a{span.first_revision - 1}-*",
        f"the changes of revisions {span.first_revision} to {span.last_revision} are missing",
        span.first_revision,
    )


def find_missing_objects(timeline: Timeline) -> list[Problem]:
    """Return a problem for each object that the names of the others show to be missing."""
    directory = timeline.cluster.hex()
    if not timeline.bases:
        return [Problem(f"{directory}/*-snapshot-*", "the timeline has no base snapshot")]
    problems = [
        describe_missing_changes(timeline, span)
        for span in find_spans(timeline)
        if span.status is SpanStatus.MISSING
    ]
    end = timeline.ranges[-1].last_revision
    if any(gap.revision > end for gap in timeline.gaps):
        reason = "no base snapshot follows the last gap"
        problems.append(Problem(f"{directory}/*-snapshot-*", reason, end + 1))
    saved_tags = {item.access_tag for item in timeline.access_objects + timeline.bases}
    if timeline.newest and timeline.newest.access_tag not in saved_tags:
        pattern = f"{directory}/*-access-*-p{timeline.newest.access_tag}*"
        problems.append(Problem(pattern, "the newest access rules are missing"))
    return problems
