"""Restoring the data directories of a test cluster from a backup."""

import subprocess
import sys
from pathlib import Path

from tests.support.processes.cluster import Cluster

# The node options that `dkv restore` also accepts.
_RESTORE_FLAGS = ("--name", "--data-dir", "--initial-cluster=", "--certs")


def run_dkv(*args: str | Path) -> subprocess.CompletedProcess[str]:
    """Run a `dkv` subcommand."""
    command = [sys.executable, "-m", "dkv_cli.node.main", *args]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def restore_flags(cluster: Cluster, name: str) -> list[str]:
    """Return the options of `dkv restore` that describe the node `name`."""
    return [flag for flag in cluster.flags(name) if flag.startswith(_RESTORE_FLAGS)]


def restore(
    cluster: Cluster, file: Path, name: str, *extra_args: str, directory: Path | None = None
) -> subprocess.CompletedProcess[str]:
    """Run `dkv restore` for the node `name`, into `directory` or the node's data directory."""
    flags = restore_flags(cluster, name)
    if directory is not None:
        flags = [flag for flag in flags if not flag.startswith("--data-dir")]
        flags.append(f"--data-dir={directory}")
    return run_dkv("restore", file, *flags, *extra_args)


def restore_cluster(cluster: Cluster, file: Path) -> None:
    """Restore the first node. The others receive its state when they start."""
    cluster.options.append("--initial-cluster-state=existing")
    result = restore(cluster, file, cluster.names[0])
    assert result.returncode == 0, result.stderr
