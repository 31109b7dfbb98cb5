"""Restore a member from a verified backup. `dkv_actors.storage.restore` writes the directory.

The restored members form a new cluster. Its id is derived from a `ClusterSeed`, the bootstrap
settings, which include a salt so that the id differs from the old cluster's.
"""

import secrets
import select
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from hashlib import blake2b
from pathlib import Path
from random import SystemRandom
from typing import NamedTuple

from dkv.backup.file_format import BackupSummary
from dkv.errors import Misconfigured
from dkv.host.files import inherited_descriptor
from dkv.ids import ClusterSeed, check_name
from dkv.kv.version import Version
from dkv.limits import MAX_RESTORE_AHEAD_HOURS, MIB
from dkv_actors.storage.restore import clear_if_unused, restore
from dkv_actors.storage.restore_source import Coordination, Reporter, VerifiedBackup

SALT_BYTES = 16


class RestoreResult(NamedTuple):
    """The outcome of `restore_verified`.

    Attributes:
        backup: What was restored.
        summary: The backup's summary.
        seed: The new cluster's identity.
        is_new: False if the directory already contained this restore.
    """

    backup: VerifiedBackup
    summary: BackupSummary
    seed: ClusterSeed
    is_new: bool


def restore_verified(
    backup: VerifiedBackup,
    directory: Path,
    name: str,
    seed: ClusterSeed,
    reporter: Reporter,
    until: datetime | None = None,
) -> RestoreResult:
    """Create a data directory from a backup. This is idempotent.

    Args:
        backup: The result of `open_verified`.
        directory: The data directory to create.
        name: The member's name.
        seed: The new cluster's identity.
        reporter: Receives the progress.
        until: The deadline of a conditional restore (see `find_skip_reason`). If set, the seed's
            salt is derived from the deadline and the backup. All members then get the same cluster
            id without communicating, while any other restore gets a different id.

    Raises:
        Misconfigured: The directory contains other data.
    """
    summary = backup.summary
    if until is not None:
        source = b"%d " % until.timestamp() + summary.digest
        seed = seed._replace(salt=blake2b(source, digest_size=SALT_BYTES).digest())
    parts = _read_with_progress(backup, f"Writing {name}", reporter)
    is_new = restore(directory, name, seed, summary, parts, SystemRandom())
    return RestoreResult(backup, summary, seed, is_new)


def _read_with_progress(
    backup: VerifiedBackup, step: str, reporter: Reporter
) -> Iterator[list[Version]]:
    count = 0
    for batch in backup.read_versions():
        yield batch
        count += len(batch)
        reporter.progress(step, count, backup.summary.versions)


def recommend_quota_mib(summary: BackupSummary) -> int:
    """Return a quota that the backup fills to three quarters, which raises no alert."""
    return summary.live_bytes * 4 // 3 // MIB + 1


def plan_coordination(
    seed: ClusterSeed, until: datetime | None, *, is_new_salt: bool
) -> Coordination | None:
    """Return how the members agree on a restore point, or None if there is only one member.

    Args:
        seed: The new cluster's identity. Its salt is empty in a conditional restore.
        until: The deadline of a conditional restore.
        is_new_salt: Whether this member has generated the salt.
    """
    if len(seed.names) == 1:
        return None
    if until is None:
        return Coordination(seed.salt, is_first=is_new_salt)
    return Coordination(b"%d " % until.timestamp() + seed.cluster_id(), is_unattended=True)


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
