"""Restore a member from a backup file. `dkv_actors.storage.restore` writes the directory.

The restored members form a new cluster. Its id is derived from a `ClusterSeed`, the bootstrap
settings, which include a salt so that the id differs from the old cluster's.
"""

import secrets
import select
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from hashlib import blake2b
from pathlib import Path
from random import SystemRandom
from tempfile import TemporaryFile
from typing import IO, NamedTuple

from dkv.backup.file_format import BackupSummary, verify_backup
from dkv.errors import Misconfigured
from dkv.etcd.snapshot.detection import open_backup
from dkv.host.files import inherited_descriptor, input_name, open_input
from dkv.ids import ClusterSeed, check_name
from dkv.limits import MAX_RESTORE_AHEAD_HOURS, ClusterLimits, Timing, check_limits
from dkv_actors.storage.restore import clear_if_unused, restore

SALT_BYTES = 16


class RestoreResult(NamedTuple):
    """The outcome of `restore_from_file`.

    Attributes:
        summary: The backup's summary, with the new cluster's limits.
        seed: The new cluster's identity.
        is_new: False if the directory already contained this restore.
    """

    summary: BackupSummary
    seed: ClusterSeed
    is_new: bool


def restore_from_file(
    file: Path,
    directory: Path,
    name: str,
    seed: ClusterSeed,
    until: datetime | None,
    limit_overrides: Mapping[str, int],
    skip_hash_check: bool = False,
) -> RestoreResult:
    """Verify a backup, then create a data directory from it. This is idempotent.

    Args:
        file: A dkv backup or an etcd snapshot, which may be a pipe.
        directory: The data directory to create.
        name: The member's name.
        seed: The new cluster's identity.
        until: The deadline of a conditional restore (see `find_skip_reason`). If set, the seed's
            salt is derived from the deadline and the backup. All members then get the same cluster
            id without communicating, while any other restore gets a different id.
        limit_overrides: Higher values for fields of `ClusterLimits`.
        skip_hash_check: Accept an etcd database that has no hash.

    Raises:
        Misconfigured: The backup or a limit is invalid, or the directory contains other data.
    """
    with _open_seekable(file) as stream:
        start = stream.tell()
        summary = verify_backup(open_backup(stream, input_name(file), skip_hash_check))
        limits = _override_limits(summary.header.limits, limit_overrides)
        summary = summary._replace(header=summary.header._replace(limits=limits))
        if until is not None:
            source = b"%d " % until.timestamp() + summary.digest
            seed = seed._replace(salt=blake2b(source, digest_size=SALT_BYTES).digest())
        stream.seek(start)
        parts = open_backup(stream, input_name(file), skip_hash_check).versions()
        is_new = restore(directory, name, seed, summary, parts, SystemRandom())
    return RestoreResult(summary, seed, is_new)


def _override_limits(
    backup_limits: ClusterLimits, limit_overrides: Mapping[str, int]
) -> ClusterLimits:
    """Return the backup's limits with the overrides applied. Limits can only be increased."""
    for limit, size in limit_overrides.items():
        if size < getattr(backup_limits, limit):
            raise Misconfigured(
                f"--{limit.replace('_', '-')} must be at least {getattr(backup_limits, limit)} "
                f"(the limit in the backup), got {size}"
            )
    limits = backup_limits._replace(**limit_overrides)
    if limit_overrides:
        check_limits(limits, Timing())
    return limits


@contextmanager
def _open_seekable(file: Path) -> Iterator[IO[bytes]]:
    """Open a file so that it can be read twice. A pipe is copied to a temporary file."""
    with open_input(file) as stream:
        if stream.seekable():
            yield stream
            return
        with TemporaryFile(prefix="dkv-restore-") as copy:
            shutil.copyfileobj(stream, copy)
            copy.seek(0)
            yield copy


def generate_salt() -> bytes:
    """Generate the random salt that makes the id of a restored cluster unique."""
    return secrets.token_bytes(SALT_BYTES)


def find_skip_reason(
    name: str, initial_members: tuple[str, ...], directory: Path, until: datetime
) -> str:
    """Return why a conditional restore should be skipped, or "" if it should proceed.

    A conditional restore runs before every start of a node, for example from a pod template, and
    acts only on an empty directory. But the directory is also empty if the member loses its disk
    months later, and the old backup must not be restored then. The operator therefore allows the
    restore only until a deadline, after which a forgotten command is harmless.

    Raises:
        Misconfigured: The deadline `until` is too far in the future.
    """
    if check_name(name, "--name") not in initial_members:
        return f"{name} is not an initial member and will receive its data from the cluster"
    if not clear_if_unused(directory):
        return f"{directory} already contains node data"
    remaining = until - datetime.now(UTC)
    if remaining > timedelta(hours=MAX_RESTORE_AHEAD_HOURS):
        raise Misconfigured(
            f"--until is more than {MAX_RESTORE_AHEAD_HOURS} hours in the future; choose an "
            "earlier time, or check the system clock"
        )
    return "" if remaining > timedelta(0) else describe_missed_deadline(name, until)


def describe_missed_deadline(name: str, until: datetime) -> str:
    """Return the message for a member whose restore deadline has passed."""
    return (
        f"the restore deadline (--until {until.isoformat()}) has passed. If the cluster still has "
        f"quorum, run `dkvctl member replace {name}`. To restore the whole cluster, empty all "
        "data directories and set a new deadline"
    )


def wait_for_input(file: Path, until: datetime) -> bool:
    """Wait until an input such as stdin is readable. Return False if the deadline passes first."""
    # The path "-" stands for descriptor 0. An ordinary path gives None, and needs no waiting.
    fd = inherited_descriptor(file, 0)
    if fd is None:
        return True
    timeout_s = max((until - datetime.now(UTC)).total_seconds(), 0)
    # On macOS, `poll` does not work on terminals.
    readable, _, _ = select.select([fd], [], [], timeout_s)
    return bool(readable)
