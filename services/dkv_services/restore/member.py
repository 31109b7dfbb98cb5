"""Restore a member from a verified backup.

Only one member is restored, with a random restore id in the cluster's seed. The rest is the
ordinary bootstrap: the others start empty, adopt that seed, and receive the state as a snapshot.
Nothing is served until all have it. The price is that the state is written twice in sequence, and
that a data directory lost between the first election and the end of the bootstrap takes another
restore.

A member of another cluster never adopts a seed, and every initial member must vote. So one
surviving initial member blocks a restore that would discard its data, and two restores block each
other. Members that were added later do not vote, and must be stopped by hand. The restored member
accepts the initial members' certificates even if the backup revokes them, because only a running
cluster could undo that.

These alternatives were rejected:

- Restoring every member, as etcd does. Each would need the decryption key. To agree on a point in a
  growing repository, they would need a stored plan, and thus write access.
- Restoring a cluster of one, and adding members. It could serve beside the old cluster's survivors,
  and acknowledge writes that are on one disk.
- Loading the backup into a running cluster, as rqlite does. An empty cluster would serve clients
  until then.
"""

import secrets
from collections.abc import Iterator
from pathlib import Path
from random import SystemRandom
from typing import NamedTuple

from dkv._ids import ClusterSeed
from dkv._limits import MIB
from dkv_actors.core.kv.version import Version
from dkv_services.backup.file_format import BackupSummary
from dkv_services.restore.new_directory import restore
from dkv_services.restore.source import Reporter, VerifiedBackup

_RESTORE_ID_BYTES = 16


class RestoreResult(NamedTuple):
    """The outcome of `restore_verified`.

    Attributes:
        backup: What was restored.
        seed: The new cluster's identity.
    """

    backup: VerifiedBackup
    seed: ClusterSeed


def restore_verified(
    backup: VerifiedBackup,
    directory: Path,
    name: str,
    seed: ClusterSeed,
    reporter: Reporter,
) -> RestoreResult:
    """Create a data directory from a backup.

    Args:
        backup: The result of `open_verified`.
        directory: The data directory to create.
        name: The member's name.
        seed: The new cluster's identity.
        reporter: Receives the progress.

    Raises:
        Misconfigured: The directory contains other data.
    """
    summary = backup.summary
    parts = _read_with_progress(backup, f"Writing {name}", reporter)
    restore(directory, name, seed, summary, parts, SystemRandom())
    return RestoreResult(backup, seed)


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


def generate_restore_id() -> bytes:
    """Generate the random value that makes the id of a restored cluster unique."""
    return secrets.token_bytes(_RESTORE_ID_BYTES)
