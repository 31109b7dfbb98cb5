"""Every command refuses a data directory of an older release, and leaves it as it was."""

import subprocess
from pathlib import Path

import pytest

from dkv._errors import ExitCode
from tests.storage.golden import REFUSED_RELEASES, sample_node
from tests.support.compatibility.releases import RELEASES
from tests.support.processes.cluster import NODE_COMMAND, Cluster
from tests.support.waiting import WAIT_TIMEOUT_S


def read_tree(directory: Path) -> dict[Path, bytes | None]:
    return {path: path.read_bytes() if path.is_file() else None for path in directory.rglob("*")}


@pytest.mark.ci
@pytest.mark.parametrize("command", ["node", "inspect", "recover", "restore", "local"])
@pytest.mark.parametrize("release", REFUSED_RELEASES)
def test_older_directory_is_refused_untouched(release: str, command: str, tmp_path: Path) -> None:
    directory = tmp_path / "old" / "n1"
    sample_node.extract_directory(RELEASES / release / "directory.tar.gz", directory)
    # SQLite would reset this file, which stands for the WAL of a killed node.
    (directory / "log.db-wal").write_bytes(bytes(8_192))
    before = read_tree(directory.parent)
    with Cluster(tmp_path, size=1, secure=False) as cluster:
        args = {
            "node": [*cluster.flags("n1"), f"--data-dir={directory}"],
            "inspect": ["inspect", str(directory)],
            "recover": ["recover", str(directory)],
            "restore": [
                "restore",
                str(RELEASES / "1.0" / "backup.dkv"),
                "--name=n1",
                f"--initial-cluster={cluster.format_members(['n1'])}",
                "--insecure",
                f"--data-dir={directory}",
            ],
            "local": ["local", f"--dir={directory.parent}"],
        }[command]
        result = subprocess.run(
            [*NODE_COMMAND, *args],
            capture_output=True,
            text=True,
            timeout=WAIT_TIMEOUT_S,
            check=False,
        )
    assert result.returncode == ExitCode.WRONG_DIRECTORY, result.stderr
    assert str(directory.parent) in result.stderr
    assert "`dkvctl snapshot save" in result.stderr
    assert read_tree(directory.parent) == before
