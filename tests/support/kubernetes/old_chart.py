"""The Helm chart of release 0.4.0, for upgrade tests."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.external_commands import run
from tests.support.processes.releases import COMMIT_0_4_0

_ROOT = Path(__file__).resolve().parents[3]


def extract_0_4_0_chart(directory: Path) -> Path:
    """Extract the chart from git history and return its path, or skip the test."""
    command = ("git", "archive", COMMIT_0_4_0, "kubernetes/dkv")
    archive = shutil.which("git") and subprocess.run(command, cwd=_ROOT, capture_output=True).stdout
    if not archive:
        pytest.skip("the git history of release 0.4.0 is not available")
    run("tar", "-x", "--no-same-owner", "-C", str(directory), input=archive)
    return directory / "kubernetes/dkv"
