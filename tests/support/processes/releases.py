"""Runs nodes from an earlier commit next to current nodes, for compatibility tests."""

import subprocess
import sys
from pathlib import Path

from tests.support.processes.cluster import Cluster

ROOT = Path(__file__).resolve().parents[3]
COMMIT_0_4_0 = "c654c61a57cde61771fc16910e0fe66c5e9d3ef6"


class MixedVersionCluster(Cluster):
    """A cluster in which some nodes run another version. Changes apply at a node's next start.

    Attributes:
        old_source: The source tree of the other version. If None, all nodes run the current code.
        old_nodes: The names of the nodes that run from `old_source`.
        variables: Environment variables for every node, as NAME=VALUE.
    """

    old_source: Path | None = None
    old_nodes = frozenset[str]()
    variables: tuple[str, ...] = ()

    def node_command(self, name: str) -> list[str]:
        command = super().node_command(name)
        if name in self.old_nodes and self.old_source is not None:
            command = node_command_for(self.old_source)
        return ["env", *self.variables, *command]


def node_command_for(source: Path) -> list[str]:
    """Return the command that runs `dkv` from another source tree instead of the installed one."""
    if (source / "cli/dkv_cli").is_dir():
        python_path = f"{source}:{source}/actors:{source}/cli"
        module = "dkv_cli.node.main"
    else:  # The layout of 0.4.
        python_path = str(source)
        module = "dkv.cli.node.main"
    return ["env", f"PYTHONPATH={python_path}", "PYTHONSAFEPATH=1", sys.executable, "-m", module]


def has_commit(commit: str) -> bool:
    """Whether git has this commit. A shallow clone or an archive lacks it."""
    command = ["git", "-C", str(ROOT), "cat-file", "-e", commit]
    try:
        return not subprocess.run(command, check=False, capture_output=True).returncode
    except FileNotFoundError:
        return False


def extract_commit(commit: str, directory: Path, *extra_paths: str) -> Path:
    """Extract the packages and `extra_paths` of a commit into a new directory, and return it."""
    directory.mkdir()
    archive = subprocess.run(
        ["git", "-C", str(ROOT), "archive", commit, "dkv", "actors", "cli", *extra_paths],
        check=True,
        capture_output=True,
    )
    subprocess.run(["tar", "-x", "-C", str(directory)], input=archive.stdout, check=True)
    return directory
