"""Tell a cluster's predecessors and successors from unrelated clusters that share its URL.

A repository does not record which cluster was restored from which. But a restore keeps the key
versions with their revisions and times, and leaves a gap in the revisions that all later restores
inherit. Two clusters that have a version or a gap in common are therefore related.

That includes a copy of production that became a staging cluster. Recording the predecessor would
not cover existing backups, and an agent that refused a URL in use would stop the backups of a
cluster that was reset.
"""

import heapq
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing
from enum import Enum, auto
from itertools import chain, islice, pairwise
from operator import attrgetter

from dkv_actors.core.kv.revision_gaps import FIXED_JUMP, Gap
from dkv_actors.core.kv.version import Version
from dkv_services.backup.catalog import Chain, Timeline
from dkv_services.backup.chain import read_versions
from dkv_services.backup.file_format import BackupError
from dkv_services.backup.object_store import StorageError
from dkv_services.backup.repository import IdentityError, ObjectError, Repository
from dkv_services.backup.restore_point import (
    RestorePlan,
    RestoreTarget,
    describe_timelines,
    select_timeline,
)


class Kinship(Enum):
    """Whether two timelines have a part of their history in common."""

    RELATED = auto()
    UNRELATED = auto()
    UNKNOWN = auto()


def choose_timeline(
    repository: Repository,
    timelines: Sequence[Timeline],
    abbreviation: str | None,
    target: RestoreTarget,
) -> Timeline:
    """Like `select_timeline`, but let the target choose only among related timelines.

    An unrelated cluster may be meant whatever its timeline covers, because it may have been idle.
    """
    selected = select_timeline(timelines, abbreviation, target)
    if not abbreviation and any(
        find_relation(repository, selected, item) is not Kinship.RELATED for item in timelines
    ):
        raise BackupError(
            "the repository has clusters that may be unrelated; choose one with --timeline:"
            + describe_timelines(timelines)
        )
    return selected


def find_unrelated(
    repository: Repository, timelines: Sequence[Timeline], source: Timeline
) -> list[Timeline]:
    """Return the timelines that look as if they followed `source`, but are another cluster's."""
    return [
        item
        for item in timelines
        if item.may_follow(source) and find_relation(repository, source, item) is Kinship.UNRELATED
    ]


def find_relation(repository: Repository, first: Timeline, second: Timeline) -> Kinship:
    """Compare the newest states of two timelines. Usually, only their first versions are read."""
    if first.cluster == second.cluster:
        return Kinship.RELATED
    first_chain = _newest_chain(first)
    second_chain = _newest_chain(second)
    if first_chain is None or second_chain is None:
        return Kinship.UNKNOWN
    by_names = Kinship.UNKNOWN if _may_be_consecutive(first, second) else Kinship.UNRELATED
    try:
        return _compare(repository.streaming(), first_chain, second_chain) or by_names
    except IdentityError:
        return by_names  # It may be another cluster's key, or one that was rotated since a restore.
    except ObjectError, StorageError:  # A bucket may have archived or lost a base.
        return Kinship.UNKNOWN


def _newest_chain(timeline: Timeline) -> Chain | None:
    return timeline.chain_to(timeline.ranges[-1].last_revision) if timeline.ranges else None


def _may_be_consecutive(first: Timeline, second: Timeline) -> bool:
    """Return whether a restore could have led from the revisions of one to those of the other.

    It either jumps, or, with `--keep-revision`, continues where the earlier cluster has ended.
    """
    earlier, later = sorted((first, second), key=attrgetter("revision"))
    return later.revision >= FIXED_JUMP or later.objects[0].revision >= earlier.revision


def _compare(repository: Repository, first: Chain, second: Chain) -> Kinship | None:
    """Return what the contents show, or None if they have neither gaps nor revisions to compare."""
    first_gaps = _read_gaps(repository, first)
    second_gaps = _read_gaps(repository, second)
    if first_gaps & second_gaps:
        return Kinship.RELATED
    last_revision = min(first.revision, second.revision)
    with (
        closing(_read_until(repository, first, last_revision)) as ours,
        closing(_read_until(repository, second, last_revision)) as theirs,
    ):
        oldest = [*islice(ours, 1), *islice(theirs, 1)]
        is_comparable = len(oldest) == 2
        if is_comparable and (
            kinship := _compare_first_common(chain(oldest[:1], ours), chain(oldest[1:], theirs))
        ):
            return kinship
    if first_gaps or second_gaps:
        # Both may have written after the restored point, and compacted all that they had in common.
        return Kinship.UNKNOWN
    return Kinship.UNRELATED if is_comparable else None


def _compare_first_common(first: Iterator[Version], second: Iterator[Version]) -> Kinship | None:
    """Compare two ordered sequences by the first id that both have, if there is one."""
    for ours, theirs in pairwise(heapq.merge(first, second, key=attrgetter("id"))):
        if ours.id == theirs.id:
            is_same = (ours.key, ours.timestamp_ms) == (theirs.key, theirs.timestamp_ms)
            return Kinship.RELATED if is_same else Kinship.UNRELATED
    return None


def _read_gaps(repository: Repository, objects: Chain) -> set[Gap]:
    with repository.open_base(objects.base) as base:
        return set(base.header.gaps)


def _read_until(repository: Repository, objects: Chain, revision: int) -> Generator[Version]:
    segments = tuple(item for item in objects.segments if item.after < revision)
    for batch in read_versions(
        repository, RestorePlan(objects.base, segments, objects.base, revision)
    ):
        for version in batch:
            if version.revision > revision:
                return
            yield version
