"""Export the keys under a prefix as of a point in a backup, in the format of `dkvctl export`.

Reading and writing are separate steps. `dkvctl import` applies the lines from a pipe as they
arrive, so nothing may be written until all objects have been verified.
"""

from collections.abc import Callable
from typing import IO

from dkv._protocol.ranges import KeyRange
from dkv._text.escaping import quote_key
from dkv_actors.core.kv.version import Version
from dkv_services.admin.import_export.export_format import ExportWriter
from dkv_services.admin.import_export.exporter import ExportResult
from dkv_services.backup.catalog import BackupObject, Timeline
from dkv_services.backup.chain import verify_chain
from dkv_services.backup.repository import Repository
from dkv_services.backup.restore_point import (
    NotRestorableError,
    RestorePlan,
    RestoreTarget,
    read_point,
)
from dkv_services.change_filter import EventKind, event_kind
from dkv_services.formatting.text import format_count


class PrefixState:
    """The keys under a prefix at one revision, built in memory by replaying their history.

    Attributes:
        revision: The revision.
        last_deletions: How many of the last changes under the prefix were deletions by a client.
    """

    def __init__(self, prefix: bytes, revision: int) -> None:
        self.revision = revision
        self.last_deletions = 0
        self._prefix = prefix
        self._values: dict[bytes, bytes] = {}
        self._leased_keys: set[bytes] = set()

    @property
    def is_empty(self) -> bool:
        """Whether there are no keys, with or without a lease."""
        return not self._values and not self._leased_keys

    @property
    def has_longer_keys(self) -> bool:
        """Whether it would write any key other than the prefix itself."""
        return any(key != self._prefix for key in self._values)

    def apply(self, versions: list[Version]) -> None:
        """Replay the next versions of the history."""
        for version in versions:
            if version.revision <= self.revision and version.key.startswith(self._prefix):
                self._replace(version)

    def _replace(self, version: Version) -> None:
        self._values.pop(version.key, None)
        self._leased_keys.discard(version.key)
        if version.value is None:
            self.last_deletions += event_kind(version) is EventKind.DELETE
            return
        self.last_deletions = 0
        if version.lease:
            self._leased_keys.add(version.key)
        else:
            self._values[version.key] = version.value

    def write(self, file: IO[bytes]) -> ExportResult:
        """Write the keys, except leased ones, which an import would make permanent."""
        writer = ExportWriter(file, self.revision, self._prefix)
        for key in sorted(self._values):
            writer.add(key, self._values[key])
        writer.finish()
        return ExportResult(self.revision, writer.key_count, len(self._leased_keys))


def read_prefix(
    repository: Repository,
    timeline: Timeline,
    prefix: bytes,
    target: RestoreTarget,
    on_progress: Callable[[int, int], None],
    warn: Callable[[str], None],
) -> PrefixState:
    """Read the keys under a prefix, with all the checks of a restore.

    Args:
        repository: The repository.
        timeline: The timeline to read.
        prefix: The prefix, or b"" for all keys.
        target: The requested point.
        on_progress: Called with the number of bytes read, and the total.
        warn: Receives messages about damage that was worked around, and about a doubtful target.

    Raises:
        NotRestorableError: The backup does not cover the target.
        IdentityError: No identity can decrypt one of the objects.
        StorageError: The store failed.
    """

    def replay(plan: RestorePlan, revision: int | None = None) -> PrefixState:
        state = PrefixState(prefix, plan.revision if revision is None else revision)
        verify_chain(repository, plan, on_progress, on_versions=state.apply)
        return state

    try:
        state = read_point(repository, timeline, target, replay, warn)
    except NotRestorableError:
        # The audit trail also shows the history inside a base, so those changes can be undone too.
        base = _find_base_with_history(repository, timeline, prefix, target.revision)
        if base is None:
            raise
        state = replay(RestorePlan(base, (), base, base.revision), target.revision)
    if state.last_deletions:
        warn(
            f"the last changes to this prefix deleted {format_count(state.last_deletions, 'key')}, "
            "which the export lacks; to go back further, pass the undo_revision of the first "
            "deletion in `dkvctl backup log` as --to-revision"
        )
    elif prefix and state.is_empty:
        warn(f"no keys start with {quote_key(prefix)} at this point; check the prefix")
    return state


def _find_base_with_history(
    repository: Repository, timeline: Timeline, prefix: bytes, revision: int | None
) -> BackupObject | None:
    """Return the first base after a revision, if its history of a prefix reaches back to it."""
    if revision is None:
        return None
    base = next((base for base in timeline.bases if base.revision > revision), None)
    if base is None:
        return None
    with repository.open_base(base) as reader:
        header = reader.header
    is_lost = any(gap.first <= revision <= gap.last for gap in header.gaps)
    floors = header.read_floors().within(*KeyRange.under(prefix))
    return None if is_lost or any(revision < floor.revision for floor in floors) else base
