"""Choose the objects that restore a repository to a given time or revision."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain, pairwise
from typing import NamedTuple

from dkv._unix_time import format_timestamp_ms
from dkv_actors.core.kv.version import Version
from dkv_services.backup.catalog import BackupObject, Kind, RestorableRange, Timeline
from dkv_services.backup.coverage import SpanStatus, describe_missing_changes, find_spans
from dkv_services.backup.file_format import BackupError
from dkv_services.backup.forks import FORK_PROBLEM, describe_branches
from dkv_services.backup.object_store import StorageError
from dkv_services.backup.repository import IdentityError, ObjectError, Repository

_MAX_CANDIDATES = 8


class RestoreTarget(NamedTuple):
    """The requested point. With neither field set, it is the newest state.

    Attributes:
        time_ms: Stop before the first write after this Unix time.
        revision: Stop after this revision.
    """

    time_ms: int | None = None
    revision: int | None = None


class RestorePlan(NamedTuple):
    """Everything that determines the result of a restore.

    Attributes:
        base: The base snapshot.
        segments: The segments to apply, in order. The last may extend beyond `revision`.
        access: The object that has the timeline's newest access rules.
        revision: The last revision to restore.
        dated_objects: `Timeline.dated_objects`, with which the segments must agree.
    """

    base: BackupObject
    segments: tuple[BackupObject, ...]
    access: BackupObject
    revision: int
    dated_objects: Mapping[int, Sequence[BackupObject]] = {}


class NotRestorableError(BackupError):
    """The repository lacks the objects that a target needs."""


class AfterLastWriteError(NotRestorableError):
    """The target lies after the newest state, which can be restored instead."""


def select_timeline(
    timelines: Sequence[Timeline], abbreviation: str | None, target: RestoreTarget
) -> Timeline:
    """Return the timeline that the user named, or else the only one that can be meant.

    Args:
        timelines: The repository's timelines.
        abbreviation: The first or last hexadecimal digits of a timeline's id, if given.
        target: The requested point.

    Raises:
        BackupError: No timeline matches, or several do.
    """
    if abbreviation:
        matches = [item for item in timelines if item.matches(abbreviation)]
        problem = f"--timeline {abbreviation} matches {len(matches) or 'no'} timelines"
    else:
        matches = [item for item in timelines if len(timelines) == 1 or _spans(item, target)]
        problem = f"the repository has {len(timelines)} timelines"
        if not matches:
            problem += ", and the target is in none of them"
        elif len(matches) == 1:
            # The user may mean another cluster that was merely idle, or whose objects have expired.
            matches += [item for item in timelines if _is_rival(item, matches[0], target)]
    if len(matches) == 1:
        return matches[0]
    if len({item.cluster for item in matches or timelines}) == 1 and (
        branches := describe_branches(matches or timelines)
    ):
        raise BackupError(f"{FORK_PROBLEM}; choose a branch with --timeline:{branches}")
    choices = describe_timelines(matches or timelines)
    raise BackupError(f"{problem}; choose one with --timeline:{choices}")


def describe_timelines(timelines: Sequence[Timeline]) -> str:
    """Return a new, indented line for each timeline."""
    return "".join(f"\n  {_describe_timeline(item)}" for item in timelines)


def _spans(timeline: Timeline, target: RestoreTarget) -> bool:
    """Return whether the target may refer to this timeline, even if it falls into a gap."""
    items = timeline.bases + timeline.segments
    if not items:
        return False
    if target.time_ms is not None:
        times = [item.time_ms for item in items]
        return min(times) <= target.time_ms <= max(times)
    first_revision = min(item.revision for item in items)
    return target.revision is None or first_revision <= target.revision <= timeline.revision


def _is_rival(other: Timeline, match: Timeline, target: RestoreTarget) -> bool:
    """Return whether the user may mean another timeline, although the target is not in it."""
    if other.cluster == match.cluster:
        return other is not match
    # A write under a wrong clock can stretch a timeline beyond the start of its successor.
    had_begun = target.time_ms is not None and other.objects[0].created_ms <= target.time_ms
    return other.ran_beside(match) or (had_begun and other.revision > match.revision)


def _describe_timeline(timeline: Timeline) -> str:
    if not timeline.ranges:
        return f"{timeline.id}  nothing restorable"
    first = timeline.ranges[0]
    last = timeline.ranges[-1]
    return (
        f"{timeline.id}  {format_timestamp_ms(first.first_ms)} to "
        f"{format_timestamp_ms(last.last_ms)}, revisions {first.first_revision} to "
        f"{last.last_revision}"
    )


def read_point[Result](
    repository: Repository,
    timeline: Timeline,
    target: RestoreTarget,
    read: Callable[[RestorePlan], Result],
    warn: Callable[[str], None],
) -> Result:
    """Plan a restore and read it, working around unreadable objects if others reach the target.

    Args:
        repository: The repository.
        timeline: The timeline to restore.
        target: The requested point.
        read: Reads a plan's objects. If it raises `ObjectError`, it is called with another plan.
        warn: Receives a message about each workaround.

    Returns:
        The result of `read`.

    Raises:
        NotRestorableError: The target cannot be reached. The message names the damaged objects and
            the nearest restorable points.
        IdentityError: The target cannot be reached with the objects that can be decrypted.
    """
    damage: list[ObjectError] = []
    identity_error: IdentityError | None = None
    unreadable: set[BackupObject] = set()
    while True:
        try:
            plan = plan_restore(repository, timeline, target, unreadable)
            result = read(plan)
            break
        except ObjectError as error:
            damage.append(error)
            unreadable.add(error.object)
        except IdentityError as error:
            # Around a key rotation, other recipients may have the same changes.
            identity_error = identity_error or error
            unreadable.update(timeline.encrypted_to(error.object.recipients_tag).objects)
        except NotRestorableError as error:
            if identity_error:
                advice = _advise_on_identity(repository, timeline, unreadable)
                message = "\n".join(map(str, [*damage, identity_error, *advice]))
                raise IdentityError(identity_error.object, message) from error
            if not damage:
                raise
            raise NotRestorableError("\n".join(map(str, [*damage, error]))) from error
    for problem in damage:
        warn(f"{problem}; other objects were used to reach the same point")
    return result


def _advise_on_identity(
    repository: Repository, timeline: Timeline, unreadable: set[BackupObject]
) -> Iterator[str]:
    """Yield the newest point that the identities can restore, if there is one."""
    remaining = timeline.without(unreadable).objects
    samples = {item.recipients_tag: item for item in remaining if item.kind is not Kind.GAP}
    for tag, item in samples.items():
        try:
            with repository.open(item):
                pass
        except IdentityError, ObjectError, StorageError:
            unreadable = unreadable.union(timeline.encrypted_to(tag).objects)
    readable = timeline.without(unreadable)
    if not readable.ranges:
        return
    span = readable.ranges[-1]
    try:
        plan_restore(repository, timeline, RestoreTarget(revision=span.last_revision), unreadable)
    except NotRestorableError:
        base = readable.bases[-1]
        yield (
            "the newest access rules need that key too; without it, pass the URL of "
            f"{base.name} to `dkv restore`, which restores revision {base.revision} with "
            "older rules"
        )
    else:
        yield (
            f"without that key, the newest restorable point is --to-revision {span.last_revision} "
            f"({format_timestamp_ms(span.last_ms)})"
        )


def plan_restore(
    repository: Repository,
    timeline: Timeline,
    target: RestoreTarget,
    unreadable: Collection[BackupObject] = (),
) -> RestorePlan:
    """Choose the objects for a target, avoiding the `unreadable` ones.

    Only the segments around a target time are read.

    Raises:
        NotRestorableError: The target cannot be reached.
        ObjectError: Such a segment is damaged.
    """
    intact = timeline.without(unreadable) if unreadable else timeline
    if not intact.bases:
        raise NotRestorableError(
            f"timeline {timeline.id} has no usable base snapshot; use another backup"
        )
    if target.time_ms is not None:
        revision = _revision_at(repository, timeline, intact, target.time_ms)
    elif target.revision is not None:
        revision = target.revision
    else:
        revision = timeline.revision
    found = intact.chain_to(revision)
    if found is None:
        earlier = [span for span in intact.ranges if span.last_revision < revision]
        raise _unreachable(intact, f"revision {revision}", len(earlier))
    assert timeline.newest is not None
    access = _find_access(intact, timeline.newest.access_tag, found.base)
    return RestorePlan(found.base, found.segments, access, revision, timeline.dated_objects)


def _find_access(timeline: Timeline, access_tag: str, base: BackupObject) -> BackupObject:
    """Return an object with these access rules, preferably `base` or one with its recipients."""
    # An access object is as old as the last change of the rules, so a bucket may have archived it.
    if base.access_tag == access_tag:
        return base
    for items in (timeline.access_objects, timeline.bases):
        if copies := [item for item in reversed(items) if item.access_tag == access_tag]:
            return max(copies, key=lambda item: item.recipients_tag == base.recipients_tag)
    raise NotRestorableError(
        f"the newest access rules ({timeline.cluster.hex()}/*-access-*-p{access_tag}*) are missing "
        "or corrupt; put that object back, or pass the URL of the base snapshot "
        f"{base.name} to `dkv restore`, which restores revision {base.revision} with older rules"
    )


def _versions(repository: Repository, segment: BackupObject) -> Iterator[Version]:
    return chain.from_iterable(repository.versions(segment))


def _revision_at(repository: Repository, timeline: Timeline, intact: Timeline, time_ms: int) -> int:
    """Return the revision that divides the writes into those up to a Unix time, and later ones."""
    times = _sample_write_times(repository, timeline, intact, time_ms)
    late = {revision for revision, written_ms in times.items() if written_ms > time_ms}
    if len(late) == len(times):
        raise _unreachable(intact, format_timestamp_ms(time_ms), 0)
    revision = max(times.keys() - late)
    if late and min(late) < revision:
        steps = pairwise(sorted(item for item in times if item < revision))
        earlier = [old for old, new in steps if old not in late and new in late][:_MAX_CANDIDATES]
        raise _ambiguous(time_ms, [*earlier, revision])
    passed = [span for span in intact.ranges if span.first_revision <= revision]
    if passed:
        end = passed[-1].last_revision
        if revision < end or (revision == end and times[revision] == time_ms):
            if others := set(_find_other_candidates(repository, intact, revision, time_ms)):
                raise _ambiguous(time_ms, sorted({revision, *others}))
            return revision
    raise _unreachable(intact, format_timestamp_ms(time_ms), len(passed))


def _find_other_candidates(
    repository: Repository, timeline: Timeline, revision: int, time_ms: int
) -> Iterator[int]:
    """Yield what a time may also mean, if `revision` or the next write is visibly misdated."""
    uploaded = [item.revision for item in timeline.objects if item.created_ms < time_ms]
    if uploaded and uploaded[-1] > revision:
        yield uploaded[-1]
    segments = timeline.segments_from(revision, revision + 1)
    times = _read_write_times(repository, timeline, segments)
    if last_ms := times.get(revision):
        sample = _read_write_times(repository, timeline, _segments_around(timeline, last_ms))
        if older := [item for item, ms in sample.items() if item < revision and ms > last_ms]:
            yield max(older)
    if next_ms := times.get(revision + 1):
        sample = _read_write_times(repository, timeline, _segments_around(timeline, next_ms - 1))
        if newer := [item for item, ms in sample.items() if item > revision and ms < next_ms]:
            yield min(newer) - 1


def _ambiguous(time_ms: int, candidates: Sequence[int]) -> NotRestorableError:
    options = " or ".join(f"--to-revision {item}" for item in candidates)
    return NotRestorableError(
        f"{format_timestamp_ms(time_ms)} is ambiguous, because a clock was wrong: the writes "
        "around it are dated out of order, or after their own backup; check "
        f"`dkvctl backup log`, and use {options}"
    )


def _read_write_times(
    repository: Repository, timeline: Timeline, segments: Iterable[BackupObject]
) -> dict[int, int]:
    """Return the Unix times that the timeline's names and these segments show, by revision."""
    times = {revision: items[0].last_write_ms for revision, items in timeline.dated_objects.items()}
    for segment in segments:
        times |= {item.revision: item.timestamp_ms for item in _versions(repository, segment)}
    return times


def _segments_around(timeline: Timeline, time_ms: int) -> Iterator[BackupObject]:
    for span in timeline.ranges:
        for segment in timeline.segments_from(span.first_revision, span.last_revision):
            if timeline.earliest_write_ms(segment) <= time_ms < segment.max_write_ms:
                yield segment


def _sample_write_times(
    repository: Repository, timeline: Timeline, intact: Timeline, time_ms: int
) -> dict[int, int]:
    """Return the Unix times of enough revisions to show wherever the writes cross `time_ms`."""
    times = _read_write_times(repository, timeline, _segments_around(intact, time_ms))
    for span in intact.ranges:
        if span.first_ms <= time_ms:
            times.setdefault(span.first_revision, span.first_ms)
    # Even a segment that cannot be read shows that one of its writes is not after the target.
    newest = max((revision for revision, ms in times.items() if ms <= time_ms), default=0)
    for segment in timeline.segments:
        if segment.after >= newest and 0 < segment.min_write_ms <= time_ms:
            times[segment.after + 1] = segment.min_write_ms
    return times


def _unreachable(timeline: Timeline, target: str, passed_ranges: int) -> NotRestorableError:
    """Describe a target that lies after the first `passed_ranges` restorable ranges."""
    reason = "it is before the oldest usable base snapshot"
    options = []
    if passed_ranges:
        before = timeline.ranges[passed_ranges - 1]
        reason = _describe_end(timeline, before)
        options.append(
            f"--to-revision {before.last_revision} for the last restorable point before it "
            f"({format_timestamp_ms(before.last_ms)})"
        )
    if passed_ranges < len(timeline.ranges):
        after = timeline.ranges[passed_ranges]
        options.append(
            f"--to-revision {after.first_revision} for the first restorable point after it "
            f"({format_timestamp_ms(after.first_ms)})"
        )
    is_after_end = passed_ranges and before.last_revision == timeline.revision
    error_type = AfterLastWriteError if is_after_end else NotRestorableError
    return error_type(f"cannot restore to {target}: {reason}; use {', or '.join(options)}")


def _describe_end(timeline: Timeline, span: RestorableRange) -> str:
    absent = next(
        (item for item in find_spans(timeline) if item.first_revision > span.last_revision), None
    )
    if absent is None:
        return (
            "it is after the last write that the backup can restore, so either the cluster has "
            "been idle since then, or the backup lacks the later writes"
        )
    if absent.status is SpanStatus.MISSING:
        problem = describe_missing_changes(timeline, absent)
        return f"{problem.reason} ({problem.name})"
    return (
        f"the backup has a gap, because revisions {absent.first_revision} to "
        f"{absent.last_revision} were compacted before they were saved"
    )
