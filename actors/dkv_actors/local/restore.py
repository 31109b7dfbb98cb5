"""Restore all nodes of the local cluster from one backup."""

import shutil
from pathlib import Path

from dkv.errors import Misconfigured
from dkv.host.files import sync_directory
from dkv.ids import ClusterSeed
from dkv_actors.storage.restore_file import RestoreResult, restore_verified
from dkv_actors.storage.restore_source import Reporter, RestoreSource, open_verified


def restore_nodes(
    source: RestoreSource, directory: Path, seed: ClusterSeed, reporter: Reporter
) -> RestoreResult:
    """Create the data directories of all nodes. They appear only once all are complete.

    Args:
        source: What to restore.
        directory: The local cluster's directory, which the caller has locked.
        seed: The new cluster's identity, including the names of its nodes.
        reporter: Receives warnings and progress.

    Returns:
        The outcome, which is the same for all nodes.

    Raises:
        DkvError: A node already has data, or the backup cannot be restored.
    """
    if used := [name for name in seed.names if any((directory / name).glob("*"))]:
        raise Misconfigured(
            f"cannot restore into {directory}: it already contains a cluster; choose another "
            f"--dir, or move the data directories ({', '.join(used)}) elsewhere. To start the "
            "existing cluster, omit --restore"
        )
    staging = directory / ".restoring"
    shutil.rmtree(staging, ignore_errors=True)  # A killed restore may have left it behind.
    try:
        with open_verified(source, directory, reporter) as backup:
            for name in seed.names:
                result = restore_verified(backup, staging / name, name, seed, reporter)
        for name in seed.names:
            (staging / name).replace(directory / name)
        sync_directory(directory)
    finally:
        shutil.rmtree(staging, ignore_errors=True)
    return result
