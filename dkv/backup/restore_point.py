"""Choose the objects that restore a repository to a given time or revision."""

from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import chain
from typing import NamedTuple, TypeVar

from dkv.backup.catalog import BackupObject, Kind, RestorableRange, Timeline
from dkv.backup.coverage import Status, describe_missing_changes, find_spans
from dkv.backup.file_format import BackupError
from dkv.backup.repository import IdentityError, ObjectError, Repository
from dkv.formatting.text import format_timestamp_ms
from dkv.kv.version import Version

_Result = TypeVar("_Result")


class Target(NamedTuple):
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
    """

    base: BackupObject
    segments: tuple[BackupObject, ...]
    access: BackupObject
    revision: int


class NotRestorableError(BackupError):
    """The repository lacks the objects that a target needs."""


def select_timeline(
    timelines: Sequence[Timeline], abbreviation: str | None, target: Target
) -> Timeline:
    """Return the timeline that the user named, or else the only one that can be meant.

    Args:
        timelines: The repository's timelines.
        abbreviation: The first or last hexadecimal digits of a cluster id, if given.
        target: The requested point.

    Raises:
        BackupError: No timeline matches, or several do.
    """
    if abbreviation:
        matches = [item for item in timelines if abbreviates(abbreviation, item.cluster)]
        problem = f"--timeline {abbreviation} matches {len(matches) or 'no'} timelines"
    else:
        matches = [item for item in timelines if len(timelines) == 1 or _spans(item, target)]
        problem = f"the repository has {len(timelines)} timelines"
        if not matches:
            problem += ", and the target is in none of them"
        elif len(matches) == 1:
            # The user may mean another cluster that was merely idle, or whose objects have expired.
            matches += [item for item in timelines if _ran_side_by_side(item, matches[0])]
    if len(matches) == 1:
        return matches[0]
    choices = "".join(f"\n  {_describe_timeline(item)}" for item in matches or timelines)
    raise BackupError(f"{problem}; choose one with --timeline:{choices}")


def abbreviates(text: str, cluster: bytes) -> bool:
    """Return whether `text` is the start or the end of a cluster id in hexadecimal."""
    return cluster.hex().startswith(text.lower()) or cluster.hex().endswith(text.lower())


def _spans(timeline: Timeline, target: Target) -> bool:
    """Return whether the target may refer to this timeline, even if it falls into a gap."""
    items = timeline.bases + timeline.segments
    if not items:
        return False
    if target.time_ms is not None:
        times = [item.time_ms for item in items]
        return min(times) <= target.time_ms <= max(times)
    first_revision = min(item.revision for item in items)
    return target.revision is None or first_revision <= target.revision <= timeline.revision


def _ran_side_by_side(first: Timeline, second: Timeline) -> bool:
    """Return whether each of two timelines was still written to after the other had begun."""
    return (
        first is not second
        and first.objects[0].created_ms < second.objects[-1].created_ms
        and second.objects[0].created_ms < first.objects[-1].created_ms
    )


def _describe_timeline(timeline: Timeline) -> str:
    if not timeline.ranges:
        return f"{timeline.cluster.hex()}  nothing restorable"
    first = timeline.ranges[0]
    last = timeline.ranges[-1]
    return (
        f"{timeline.cluster.hex()}  {format_timestamp_ms(first.first_ms)} to "
        f"{format_timestamp_ms(last.last_ms)}, revisions {first.first_revision} to "
        f"{last.last_revision}"
    )


def read_point(
    repository: Repository,
    timeline: Timeline,
    target: Target,
    read: Callable[[RestorePlan], _Result],
    warn: Callable[[str], None],
) -> _Result:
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
            # An agent with other recipients may have saved the same changes.
            identity_error = identity_error or error
            unreadable.update(timeline.encrypted_to(error.object.recipients_tag).objects)
        except NotRestorableError as error:
            message = "\n".join(map(str, [*damage, identity_error or error]))
            if identity_error:
                raise IdentityError(identity_error.object, message) from error
            raise NotRestorableError(message) from error
    for problem in damage:
        warn(f"{problem}; other objects were used to reach the same point")
    for message in _plan_warnings(timeline, target, plan):
        warn(message)
    return result


def _plan_warnings(timeline: Timeline, target: Target, plan: RestorePlan) -> Iterator[str]:
    if plan.access.kind is Kind.SNAPSHOT:
        yield f"no access object is usable, so the same rules were read from {plan.access.name}"
    if target.time_ms is None:
        return
    in_time = [item for item in timeline.objects if 0 < item.last_write_ms <= target.time_ms]
    if in_time and in_time[-1].revision > plan.revision:
        yield (
            f"stopping at revision {plan.revision}, although revision {in_time[-1].revision} is "
            "not after the target time either; a leader's clock may have been wrong, so check "
            "`dkvctl backup log`, and use --to-revision if you need a later point"
        )


def plan_restore(
    repository: Repository,
    timeline: Timeline,
    target: Target,
    unreadable: Collection[BackupObject] = (),
) -> RestorePlan:
    """Choose the objects for a target, avoiding the `unreadable` ones.

    Only the segment in which a target time lies is read.

    Raises:
        NotRestorableError: The target cannot be reached.
        ObjectError: That segment is damaged.
    """
    intact = timeline
    if unreadable:
        intact = Timeline(
            timeline.cluster, [item for item in timeline.objects if item not in unreadable]
        )
    if not intact.bases:
        raise NotRestorableError(
            f"timeline {timeline.cluster.hex()} has no usable base snapshot; use another backup"
        )
    if target.time_ms is not None:
        revision = _revision_at(repository, intact, target.time_ms)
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
    return RestorePlan(found.base, found.segments, access, revision)


def _find_access(timeline: Timeline, access_tag: str, base: BackupObject) -> BackupObject:
    """Return an object with these access rules, preferably with the recipients of `base`."""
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


def _revision_at(repository: Repository, timeline: Timeline, time_ms: int) -> int:
    """Return the revision before the first write that is later than a Unix time."""
    passed_ranges = 0
    for span in timeline.ranges:
        if time_ms < span.first_ms:
            break
        if time_ms <= span.last_ms:
            return _search_range(repository, timeline, span, time_ms)
        passed_ranges += 1
    raise _unreachable(timeline, format_timestamp_ms(time_ms), passed_ranges)


def _search_range(
    repository: Repository, timeline: Timeline, span: RestorableRange, time_ms: int
) -> int:
    for segment in timeline.segments_from(span.first_revision, span.last_revision):
        if segment.max_write_ms <= time_ms:
            continue
        later_revisions = (
            version.revision
            for version in _versions(repository, segment)
            if version.timestamp_ms > time_ms and version.revision > span.first_revision
        )
        # Unlike `next`, `min` reads the segment to its end, which verifies it.
        if first_later := min(later_revisions, default=0):
            return first_later - 1
    return span.last_revision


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
    return NotRestorableError(f"cannot restore to {target}: {reason}; use {', or '.join(options)}")


def _describe_end(timeline: Timeline, span: RestorableRange) -> str:
    absent = next(
        (item for item in find_spans(timeline) if item.first_revision > span.last_revision), None
    )
    if absent is None:
        return (
            "it is after the last write that the backup can restore, so either the cluster has "
            "been idle since then, or the backup lacks the later writes"
        )
    if absent.status is Status.MISSING:
        problem = describe_missing_changes(timeline, absent)
        return f"{problem.reason} ({problem.name})"
    return (
        f"the backup has a gap, because revisions {absent.first_revision} to "
        f"{absent.last_revision} were compacted before they were saved"
    )
