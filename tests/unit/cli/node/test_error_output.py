"""How `dkv` prints the error that ends it."""

import subprocess
import sys
from pathlib import Path

from dkv_services.backup.directory_store import DirectoryStore
from tests.support.backup.scripted_history import ScriptedHistory


def test_error_keeps_its_line_breaks(tmp_path: Path) -> None:
    clusters = [b"\xaa" * 16, b"\xbb" * 16]
    for cluster in clusters:
        ScriptedHistory(DirectoryStore(tmp_path / "backups"), cluster).append_segment()
    command = [sys.executable, "-m", "dkv_cli.node.main", "restore", "backups", "--insecure"]
    command += ["--name=n1", "--initial-cluster=n1"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    heading, *choices = result.stderr.splitlines()
    assert heading.endswith("choose one with --timeline:")
    assert [line.split()[0] for line in choices] == [cluster.hex() for cluster in clusters]
