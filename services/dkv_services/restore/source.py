"""Open and verify what a restore reads: a snapshot, or a point in a continuous backup.

A restore reads its source twice: first to verify it, then to write the data directory. Whatever
cannot be read twice is kept in an anonymous temporary file. That file is on the data volume,
because a container often has little or no other writable space.

A snapshot of etcd is converted as it is read, with a warning for each of these changes:

- The history starts after the last revision that changed more than 4,096 keys.
- Values and leases above the default limits are restored. Such a lease cannot grow, and its keys
  are deleted in batches, later than the revision that `LeaseRevoke` returns.
- A negative lease id is replaced, so its keys expire unless the new id is renewed.
- Users, roles and permissions that dkv does not allow are omitted. A role with a reserved name
  becomes NAME-custom, and only the user NAME keeps a role @NAME.
- A password with a bcrypt cost above 12 must be set again.

The conversion fails at a key above 4 KiB, a value above 16 MiB, more than 4,096 current keys from
one transaction, or too many leases, users or roles.
"""

import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, NamedTuple

from dkv._errors import ExitCode, FatalError, Misconfigured
from dkv._host.users import as_caller
from dkv_actors.core.kv.access import Access
from dkv_actors.core.kv.revision_gaps import RevisionGaps
from dkv_actors.core.kv.version import Version
from dkv_services.backup.ancestry import choose_timeline, find_unrelated
from dkv_services.backup.chain import RestorePoint, read_versions, verify_chain
from dkv_services.backup.download_cache import DownloadCache
from dkv_services.backup.encryption import AgeIdentity
from dkv_services.backup.file_format import BackupSummary, verify_backup
from dkv_services.backup.newer_timelines import (
    TimelineCheck,
    require_newest_timeline,
    require_single_timeline,
)
from dkv_services.backup.object_store import parse_url
from dkv_services.backup.repository import Repository
from dkv_services.backup.restore_point import (
    RestorePlan,
    RestoreTarget,
    read_point,
)
from dkv_services.backup.snapshot_files import is_snapshot, open_snapshot, snapshot_name
from dkv_services.backup.stores import open_store
from dkv_services.etcd.snapshot.detection import open_backup
from dkv_services.restore.later_revocations import add_later_revocations


class RestoreSource(NamedTuple):
    """What to restore.

    Attributes:
        url: A repository, a snapshot, or "-" for standard input.
        identities: The private keys, if the backup is encrypted.
        target: The point in a repository. It never splits a transaction. A time after the last
            write is refused, because an idle cluster looks like a stopped agent.
        timeline: The abbreviated cluster id in a repository. If a related timeline may have newer
            writes, `target` must name a point too. A point selects a timeline by itself only if all
            timelines are related (see `dkv_services.backup.ancestry`).
        skip_hash_check: Accept an etcd database that has no hash.
        keep_revision: Continue at the snapshot's revision, because no write has followed it.
            A repository may lack the last writes, and so refuses this.
        timeline_check: Protects newer writes from an unattended restore. None for an attended one.
    """

    url: str
    identities: Sequence[AgeIdentity] = ()
    target: RestoreTarget = RestoreTarget()
    timeline: str | None = None
    skip_hash_check: bool = False
    keep_revision: bool = False
    timeline_check: TimelineCheck | None = None


class Reporter(NamedTuple):
    """Callbacks for the output of a running restore. The defaults discard it.

    Attributes:
        warn: Shows a warning.
        progress: Shows the current step, the amount of its work that is done, and the total.
    """

    warn: Callable[[str], None] = lambda _message: None
    progress: Callable[[str, int, int | None], None] = lambda _step, _done, _total: None


class VerifiedBackup(NamedTuple):
    """A backup that is ready to be restored, any number of times.

    Attributes:
        url: The snapshot or repository that was read.
        summary: The state that it restores.
        read_versions: Returns its key versions in batches.
        point: The restore point, or None for a snapshot.
        timeline: The id of the point's timeline.
    """

    url: str
    summary: BackupSummary
    read_versions: Callable[[], Iterator[list[Version]]]
    point: RestorePoint | None = None
    timeline: str = ""

    def with_access(self, access: Access) -> VerifiedBackup:
        """Return a copy that restores other access rules."""
        header = self.summary.header._replace(access=access.pack())
        return self._replace(summary=self.summary._replace(header=header))


@contextmanager
def open_verified(
    source: RestoreSource,
    directory: Path,
    reporter: Reporter,
) -> Iterator[VerifiedBackup]:
    """Download and verify a backup.

    Args:
        source: What to read.
        directory: A path on the volume for temporary data. It need not exist.
        reporter: Receives warnings and progress.

    Raises:
        Misconfigured: The backup is invalid, cannot be decrypted, or does not reach the target.
        StorageError: The backup cannot be downloaded.
        FatalError: The volume cannot be written.
    """
    with _as_caller_of(source.url):
        is_repository = not is_snapshot(source.url, reporter.warn)
    if source.keep_revision and is_repository:
        raise Misconfigured(
            "--keep-revision needs a single snapshot, because a continuous backup may lack the "
            "last writes; stop the applications and take a snapshot, or omit the option"
        )
    if is_repository:
        with _open_temporary_file(directory) as file:
            cache = DownloadCache(file, partial(reporter.progress, "Downloading"))
            with _as_caller_of(source.url):  # The second pass reads only the cache.
                store = open_store(source.url, reporter.warn)
                repository = Repository(store, source.identities, cache, reporter.warn)
                backup = _verify_point(repository, source, reporter)
            yield backup
        return
    with ExitStack() as exit_stack:
        with _as_caller_of(source.url):
            stream = exit_stack.enter_context(
                open_snapshot(source.url, source.identities, reporter.warn)
            )
        # Open it first, because a mistyped directory also counts as a snapshot.
        if source.target != RestoreTarget() or source.timeline:
            raise Misconfigured(
                f"{snapshot_name(source.url)} is a single snapshot; --to-time, --to-revision and "
                "--timeline need the URL that `dkvctl backup run` was given"
            )
        if not stream.seekable():
            reporter.progress("Reading", 0, None)
            copy = exit_stack.enter_context(_open_temporary_file(directory))
            shutil.copyfileobj(stream, copy)
            copy.seek(0)
            stream = copy
        reporter.progress("Verifying", 0, None)
        backup = _verify_snapshot(stream, source.url, source.skip_hash_check)
        if check := source.timeline_check:
            with _as_caller_of(check.backup_url):
                later_revision = check.run(backup.summary.header.revision, {}, reporter.warn)
            backup = backup._replace(summary=backup.summary._replace(later_revision=later_revision))
        yield _mark_final(backup) if source.keep_revision else backup


def _as_caller_of(url: str | None) -> AbstractContextManager[None]:
    location = parse_url(url) if url else None
    return as_caller(location) if isinstance(location, Path) else as_caller()


def _mark_final(backup: VerifiedBackup) -> VerifiedBackup:
    summary = backup.summary
    if RevisionGaps(summary.gaps).is_lost(summary.header.revision):
        raise Misconfigured(
            f"{snapshot_name(backup.url)} was saved by `dkv recover`, and may lack the last "
            "writes; omit --keep-revision"
        )
    return backup._replace(summary=summary._replace(is_final=True))


@contextmanager
def _open_temporary_file(directory: Path) -> Iterator[IO[bytes]]:
    parent = next(path for path in (directory, *directory.absolute().parents) if path.exists())
    try:
        with TemporaryFile(prefix="dkv-restore-", dir=parent) as file:
            yield file
    except OSError as error:
        raise FatalError(
            ExitCode.DISK_UNWRITABLE,
            f"cannot restore into {directory}: {error.strerror}; check its permissions, and that "
            "its volume has room for both the data and a temporary copy of the backup",
        ) from error


def _verify_snapshot(stream: IO[bytes], url: str, skip_hash_check: bool) -> VerifiedBackup:
    start = stream.tell()
    summary = verify_backup(open_backup(stream, snapshot_name(url), skip_hash_check))

    def read_again() -> Iterator[list[Version]]:
        stream.seek(start)
        return open_backup(stream, snapshot_name(url), skip_hash_check).versions()

    return VerifiedBackup(url, summary, read_again)


def _verify_point(
    repository: Repository, source: RestoreSource, reporter: Reporter
) -> VerifiedBackup:
    def verify(plan: RestorePlan) -> RestorePoint:
        return verify_chain(repository, plan, partial(reporter.progress, "Verifying"))

    reporter.progress("Listing", 0, None)
    timelines = repository.timelines()
    if source.timeline_check and not source.timeline:
        require_single_timeline(repository, timelines)
    timeline = choose_timeline(repository, timelines, source.timeline, source.target)
    later_revision = max(item.revision for item in timelines)
    unrelated = {item.cluster for item in find_unrelated(repository, timelines, timeline)}
    timelines = [item for item in timelines if item.cluster not in unrelated]
    if unrelated:
        reporter.warn(
            "the repository also has backups of unrelated clusters, whose writes and revocations "
            "are ignored; give each cluster its own URL"
        )
    if check := source.timeline_check:
        listed = {source.url: timelines}
        checked_revision = check.run(timeline.revision, listed, reporter.warn, timeline, unrelated)
        later_revision = max(later_revision, checked_revision)
    elif source.target == RestoreTarget():
        require_newest_timeline(timelines, timeline)
    point = read_point(repository, timeline, source.target, verify, reporter.warn)
    header = point.summary.header
    access = add_later_revocations(header.access, repository, timelines, timeline, reporter.warn)
    header = header._replace(access=access)
    newest = max(timelines, key=lambda item: item.revision)
    if newest.cluster != timeline.cluster and newest.revision >= timeline.revision:
        reporter.warn(
            f"timeline {newest.id} is newer than the one being restored, so its writes, users and "
            f"roles are not included; restore it instead with --timeline {newest.id}, or repeat "
            "its changes to the access rules. If they locked out an intruder, add --reset-access"
        )
    return VerifiedBackup(
        url=source.url,
        summary=point.summary._replace(header=header, later_revision=later_revision),
        read_versions=partial(read_versions, repository, point.plan),
        point=point,
        timeline=timeline.id,
    )
