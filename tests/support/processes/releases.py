"""Runs nodes from another source tree next to current nodes, for compatibility tests."""

import subprocess
from collections.abc import Sequence
from pathlib import Path

from tests.support.processes.cluster import NODE_COMMAND, Cluster

ROOT = Path(__file__).resolve().parents[3]
# The latest release before this version (3.0.0), from which the nightly tests upgrade.
PREVIOUS_RELEASE = "a7d68c27db2e61812daa8d9ba5563c93d70e849e"


def use_source(cluster: Cluster, source: Path | None, *names: str) -> None:
    """Run these nodes (default: all) from `source` at their next start. None means this tree."""
    for name in names or cluster.names:
        cluster.nodes[name].command = node_command_for(source) if source else NODE_COMMAND


def node_command_for(source: Path) -> list[str]:
    """Return the command that runs `dkv` from another source tree instead of the installed one."""
    return ["env", f"PYTHONPATH={python_path_for(source)}", "PYTHONSAFEPATH=1", *NODE_COMMAND]


def python_path_for(source: Path) -> str:
    """Return the `PYTHONPATH` with which Python imports dkv from this source tree."""
    return f"{source}:{source}/actors:{source}/services:{source}/cli"


def has_commit(commit: str) -> bool:
    """Whether git has this commit. A shallow clone or an archive lacks it."""
    command = ["git", "-C", str(ROOT), "cat-file", "-e", commit]
    try:
        return not subprocess.run(command, check=False, capture_output=True).returncode
    except FileNotFoundError:
        return False


def extract_commit(
    commit: str, directory: Path, paths: Sequence[str] = ("dkv", "actors", "services", "cli")
) -> Path:
    """Extract these paths of a commit into a new directory, and return it."""
    directory.mkdir()
    command = ["git", "-C", str(ROOT), "archive", commit, *paths]
    archive = subprocess.run(command, check=True, capture_output=True)
    subprocess.run(["tar", "-x", "-C", str(directory)], input=archive.stdout, check=True)
    return directory
