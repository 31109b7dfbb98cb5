"""List the changes in a timeline, each exactly once and in the order in which they were made.

Changes come from segments. Where there is no readable segment, as before the first base or after a
gap, the uncompacted history in the next base fills in. Whatever remains is reported as absent.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import chain, groupby
from operator import attrgetter

from dkv_actors.core.kv.version import Version
from dkv_services.backup.catalog import BackupObject, Timeline
from dkv_services.backup.coverage import Span, SpanStatus, absent_spans
from dkv_services.backup.repository import ObjectError, Repository
from dkv_services.change_filter import ChangeFilter


class AuditTrail:
    """Reads the changes of a timeline once.

    Args:
        repository: The repository.
        timeline: The timeline to read.
        wanted: Selects changes. Objects outside its times and revisions are not downloaded.
        on_progress: Called with the number of segments read, and the total.
        warn: Receives a message about each damaged object, and about the limits of the history.
    """

    def __init__(
        self,
        repository: Repository,
        timeline: Timeline,
        wanted: ChangeFilter,
        on_progress: Callable[[int, int], None],
        warn: Callable[[str], None],
    ) -> None:
        self._repository = repository
        self._timeline = timeline
        self._wanted = wanted
        self._on_progress = on_progress
        self._warn = warn
        # Everything up to this revision has been yielded, filtered out or reported as absent.
        self._reached = wanted.since_revision or 0
        self._reached_ms = 0

    def read(self) -> Iterator[Version | Span]:
        """Yield the matching changes, and a `Span` wherever changes that could match are absent.

        Raises:
            IdentityError: No identity can decrypt one of the objects.
            StorageError: The store failed.
        """
        end = self._timeline.revision
        if self._reached > end:
            self._warn(f"the backup ends at revision {end}, before revision {self._reached}")
        segments = [item for item in self._timeline.segments if item.revision > self._reached]
        segments.sort(key=attrgetter("after"))
        selected = set(self._select_by_time(segments))
        downloads = enumerate(self._repository.prefetch(filter(selected.__contains__, segments)))
        for segment in segments:
            if segment.after > self._reached:
                yield from self._fill(segment.after, segment.time_ms)
            if segment in selected:
                position, _segment = next(downloads)
                self._on_progress(position, len(selected))
                yield from self._read_segment(segment)
            else:
                self._advance(segment.revision, segment)
        yield from self._fill(end, float("inf"))

    def _select_by_time(self, segments: list[BackupObject]) -> Iterator[BackupObject]:
        for segment in segments:
            if self._wanted.overlaps(self._timeline.earliest_write_ms(segment), segment.time_ms):
                yield segment

    def _read_segment(self, segment: BackupObject) -> Iterator[Version]:
        if segment.revision <= self._reached:
            return
        try:
            yield from self._changes(self._repository.versions(segment), segment.revision)
            self._advance(segment.revision, segment)
        except ObjectError as error:
            self._warn(str(error))

    def _fill(self, revision: int, latest_ms: float) -> Iterator[Version | Span]:
        """Use bases to reach a revision that was written no later than `latest_ms`."""
        if not self._wanted.overlaps(min(self._reached_ms, latest_ms), latest_ms):
            self._reached = max(self._reached, revision)
        for base in self._timeline.bases:
            last = min(base.revision, revision)
            if last <= self._reached:
                continue
            try:
                if self._wanted.overlaps(0, base.time_ms):
                    yield from self._read_base(base, last)
                self._advance(last, base)
            except ObjectError as error:
                self._warn(str(error))
                yield from self._skip_damaged(last)
        yield from self._skip_absent(revision)

    def _read_base(self, base: BackupObject, revision: int) -> Iterator[Version | Span]:
        with self._repository.open_base(base) as reader:
            yield from self._skip_absent(min(reader.header.compact_revision, revision))
            if self._reached < revision:
                yield from self._changes(reader.versions(), revision)

    def _skip_damaged(self, revision: int) -> Iterator[Span]:
        if self._reached < revision:
            yield Span(SpanStatus.MISSING, self._reached + 1, revision)
            self._reached = revision

    def _skip_absent(self, revision: int) -> Iterator[Span]:
        if revision <= self._reached:
            return
        bases = self._timeline.bases
        is_start = not self._reached and bases and revision <= bases[0].revision
        if is_start and self._wanted.since_revision is None:
            self._warn(f"the backup's history starts at revision {revision + 1}")
        else:
            yield from absent_spans(self._timeline, self._reached, revision)
        self._reached = revision

    def _changes(self, batches: Iterable[list[Version]], last: int) -> Iterator[Version]:
        for revision, group in groupby(chain.from_iterable(batches), attrgetter("revision")):
            # Yield only whole revisions, so that another object can take over from a damaged one.
            versions = list(group)
            if self._reached < revision <= last:
                self._reached = revision
                yield from filter(self._wanted.matches, versions)

    def _advance(self, revision: int, item: BackupObject) -> None:
        self._reached = max(self._reached, revision)
        if item.revision == self._reached:
            self._reached_ms = item.last_write_ms
