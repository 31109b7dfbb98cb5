"""The documented shell commands that save a backup never replace a good one when they fail."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.support.processes.cluster import Cluster
from tests.support.processes.terminal import DOCS

# A command in a code block, with its continuation lines.
COMMAND = re.compile(r"^ *(?:\$ )?((?:.*\\\n)*.*)", re.MULTILINE)
SAVE_COMMANDS = [
    (page.name, command)
    for page in sorted(DOCS.rglob("*.md"))
    for command in COMMAND.findall(page.read_text())
    if re.search(r"> ?backup\.", command)
]


def run_shell(command: str, directory: Path, **variables: str) -> int:
    """Run a command with `directory` and dkv's programs on the PATH, and return its exit code."""
    path = f"{directory}:{Path(sys.executable).parent}:{os.environ['PATH']}"
    environment = os.environ | variables | {"PATH": path}
    return subprocess.run(["sh", "-c", command], cwd=directory, env=environment).returncode


@pytest.mark.parametrize(("page", "command"), SAVE_COMMANDS, ids=[p for p, _ in SAVE_COMMANDS])
def test_interrupted_save_fails_and_keeps_the_previous_backup(
    page: str, command: str, tmp_path: Path
) -> None:
    interrupted = "echo partial; exit 1"
    programs = {"dkvctl": interrupted, "docker": interrupted, "kubectl": interrupted, "gpg": "cat"}
    for name, script in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    backups = [tmp_path / "backup.dkv", tmp_path / "backup.dkv.gpg"]
    for backup in backups:
        backup.write_text("good")

    assert run_shell(command, tmp_path) == 1, page
    assert [backup.read_text() for backup in backups] == ["good", "good"], page


@pytest.mark.skipif(not shutil.which("gpg"), reason="install gnupg")
def test_gpg_pipeline_saves_a_backup_that_survives_an_outage(
    single_node: Cluster, tmp_path: Path
) -> None:
    [save] = [command for _page, command in SAVE_COMMANDS if "gpg" in command]
    create_key = "gpg --batch --passphrase '' --quick-generate-key backup future-default default"
    verify = "gpg --decrypt backup.dkv.gpg | dkvctl snapshot inspect -"
    single_node.start()
    single_node.wait_serving()
    # The path of gpg-agent's socket must be short, so its directory is not in tmp_path.
    with TemporaryDirectory() as keyring:
        variables = {
            "GNUPGHOME": keyring,
            "DKVCTL_CERTS": str(single_node.directory / "certs"),
            "DKVCTL_ENDPOINT": single_node.endpoints()[0],
        }
        try:
            assert run_shell(create_key, tmp_path, **variables) == 0
            assert run_shell(save, tmp_path, DKVCTL_TIMEOUT="60s", **variables) == 0
            single_node.stop()
            assert run_shell(save, tmp_path, DKVCTL_TIMEOUT="0.2s", **variables) != 0
            assert run_shell(verify, tmp_path, **variables) == 0
        finally:
            run_shell("gpgconf --kill all", tmp_path, **variables)
