"""Check every object of a timeline, and every chain that a restore could use."""

from collections.abc import Callable
from typing import NamedTuple

from dkv_services.backup.catalog import BackupObject, Chain, Kind, RestorableRange, Timeline
from dkv_services.backup.chain import verify_chain
from dkv_services.backup.coverage import Problem, find_missing_objects
from dkv_services.backup.repository import ObjectError, Repository
from dkv_services.backup.restore_point import (
    NotRestorableError,
    RestorePlan,
    RestoreTarget,
    plan_restore,
)


class Verification(NamedTuple):
    """The result of verifying a timeline.

    Attributes:
        problems: All damage, oldest first. A gap is not damage.
        intact: The timeline without its damaged objects.
        ranges: What can be restored despite the damage.
    """

    problems: list[Problem]
    intact: Timeline
    ranges: list[RestorableRange]

    def range_before(self, problem: Problem) -> RestorableRange | None:
        """Return the range whose end is the last restorable point before a problem.

        Returns None if there is no such point, or if other objects make up for the damage.
        """
        revision = problem.revision
        if revision is None:
            return None
        earlier = [span for span in self.ranges if span.first_revision <= revision]
        return earlier[-1] if earlier and earlier[-1].last_revision < revision else None


def verify_timeline(
    repository: Repository, timeline: Timeline, on_progress: Callable[[int, int], None]
) -> Verification:
    """Read all objects of a timeline, continuing after damaged ones.

    Args:
        repository: The repository.
        timeline: The timeline to verify.
        on_progress: Called with the number of bytes verified, and the total.

    Raises:
        IdentityError: No identity can decrypt one of the objects.
        StorageError: The store failed, which says nothing about the state of its objects.
    """
    damage = _Verifier(repository, timeline, on_progress).run()
    if damage:
        timeline = _without_expired(repository, timeline)
    intact = timeline.without(damage)
    problems = find_missing_objects(timeline) + [
        Problem(item.name, damage[item], _first_affected_revision(item, intact))
        for item in timeline.objects
        if item in damage
    ]
    problems.sort(key=lambda problem: problem.revision or 0)
    ranges = intact.ranges
    if ranges:
        # Every point needs the same access rules, so one plan shows whether they are available.
        target = RestoreTarget(revision=ranges[0].first_revision)
        try:
            plan_restore(repository, timeline, target, damage)
        except NotRestorableError:
            ranges = []
    return Verification(problems, intact, ranges)


def _first_affected_revision(item: BackupObject, intact: Timeline) -> int | None:
    if item.kind is Kind.ACCESS:
        return None
    if item.kind is Kind.SNAPSHOT:
        return item.revision
    # Overlapping objects may make up for the beginning of a segment.
    ends = [span.last_revision for span in intact.ranges if span.first_revision <= item.after]
    return min(max([item.after, *ends]) + 1, item.revision)


def _without_expired(repository: Repository, timeline: Timeline) -> Timeline:
    """Drop the objects that a running agent's retention has deleted since they were listed."""
    names = {stored.name for stored in repository.store.list(f"{timeline.cluster.hex()}/")}
    oldest = next((base.revision for base in timeline.bases if base.name in names), -1)
    kept = [item for item in timeline.objects if item.revision > oldest or item.name in names]
    return Timeline(timeline.cluster, kept, timeline.branch)


class _Verifier:
    """Reads the chain of each base, and then the objects that are in none of those chains."""

    def __init__(
        self, repository: Repository, timeline: Timeline, on_progress: Callable[[int, int], None]
    ) -> None:
        self._repository = repository
        self._timeline = timeline
        self._on_progress = on_progress
        self._unread = {item for item in timeline.objects if item.kind is not Kind.GAP}
        self._total_bytes = sum(item.size for item in self._unread)
        self._read_bytes = 0
        self._damage: dict[BackupObject, str] = {}

    def run(self) -> dict[BackupObject, str]:
        """Return the damaged objects, each with its problem."""
        self._check_objects(self._timeline.access_objects)
        # Going backwards lets each chain extend to the next base that is known to be intact.
        revision = self._timeline.revision
        for base in reversed(self._timeline.bases):
            self._check_chain(base, revision)
            if base not in self._damage:
                revision = base.revision
        self._check_objects([item for item in self._timeline.objects if item in self._unread])
        return self._damage

    def _check_chain(self, base: BackupObject, revision: int) -> None:
        while base not in self._damage:
            intact = self._timeline.without(self._damage)
            chain = Chain(base, intact.segments_from(base.revision, revision))
            plan = RestorePlan(
                base, chain.segments, base, chain.revision, self._timeline.dated_objects
            )
            try:
                verify_chain(self._repository, plan, lambda done, _total: self._report(done))
            except ObjectError as error:
                self._damage[error.object] = error.problem
                self._mark_read(error.object)
            else:
                self._mark_read(base, *chain.segments)
                return

    def _check_objects(self, items: list[BackupObject]) -> None:
        for item in self._repository.prefetch(items):
            try:
                if item.kind is Kind.ACCESS:
                    self._repository.read_access(item)
                else:
                    for _batch in self._repository.versions(item):
                        pass
            except ObjectError as error:
                self._damage[item] = error.problem
            self._mark_read(item)

    def _mark_read(self, *items: BackupObject) -> None:
        self._read_bytes += sum(item.size for item in items if item in self._unread)
        self._unread.difference_update(items)
        self._report(0)

    def _report(self, chain_bytes: int) -> None:
        self._on_progress(min(self._read_bytes + chain_bytes, self._total_bytes), self._total_bytes)
