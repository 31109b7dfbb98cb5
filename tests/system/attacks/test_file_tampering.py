"""An operator opens, deletes, moves or corrupts the files in a node's data directory."""

import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from dkv._errors import ExitCode, RequestError
from tests.support.processes.cluster import Cluster

_OPEN_DATABASES_SCRIPT = """
import sqlite3, sys
for path in sys.argv[1:]:
    try:
        file = sqlite3.connect(path, timeout=0)
        print(file.execute("SELECT count(*) FROM sqlite_master").fetchall())
    except sqlite3.Error as error:
        print(error)
"""


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Cluster]:
    """A running single-node cluster with `--insecure`."""
    with Cluster(tmp_path, size=1, secure=False) as cluster:
        cluster.start()
        cluster.wait_serving()
        yield cluster


def list_keys(cluster: Cluster) -> list[bytes]:
    with cluster.client() as kv:
        return [item.key for item in kv.list(b"")]


def test_other_process_cannot_open_databases(node: Cluster) -> None:
    """Otherwise it would delete the WAL on closing, and later acknowledged writes would be lost."""
    files = [node.data_dir("n1") / name for name in ("log.db", "state.db", "local_settings.db")]
    with node.client() as kv:
        kv.put(b"before", b"v")
        result = subprocess.run(
            [sys.executable, "-c", _OPEN_DATABASES_SCRIPT, *files], capture_output=True, text=True
        )
        assert result.stdout.splitlines() == ["database is locked"] * 3
        kv.put(b"later", b"v")
    node.kill("n1")
    node.start()
    assert list_keys(node) == [b"before", b"later"]


def _delete_auxiliary_files(directory: Path) -> None:
    for name in ("log.db-wal", "state.db-wal", "lock", "watermark"):
        (directory / name).unlink()


def _rename(directory: Path) -> None:
    directory.rename(directory.with_name("old"))


def _rename_back(directory: Path) -> None:
    directory.with_name("old").rename(directory)


@pytest.mark.parametrize(
    ("tamper", "repair", "is_idle"),
    [
        (_delete_auxiliary_files, lambda _directory: None, False),
        (_rename, _rename_back, True),
    ],
    ids=["WALs, lock and watermark deleted", "directory renamed"],
)
def test_node_exits_without_data_loss_when_its_files_disappear(
    node: Cluster, tamper: Callable[[Path], None], repair: Callable[[Path], None], is_idle: bool
) -> None:
    directory = node.data_dir("n1")
    acknowledged_keys = []
    with node.client() as kv:
        for number in range(40):
            kv.put(b"%02d" % number, b"v" * 1_000)
            acknowledged_keys.append(b"%02d" % number)
        tamper(directory)
        if not is_idle:
            with pytest.raises(RequestError):
                kv.put(b"99", b"must not be acknowledged", timeout=1.0)
    assert node.wait("n1") == ExitCode.FILES_CHANGED
    assert str(directory) in node.read_log("n1").splitlines()[-1]
    repair(directory)
    node.start()
    assert [key for key in list_keys(node) if key != b"99"] == acknowledged_keys


def test_corrupt_local_settings_file_is_renamed_at_startup(node: Cluster) -> None:
    node.stop("n1")
    path = node.data_dir("n1") / "local_settings.db"
    content = bytearray(path.read_bytes())
    # This byte is the page type of the second SQLite page.
    content[4096] ^= 1
    path.write_bytes(content)
    node.start()
    node.wait_serving()
    node.wait_for_log("n1", "local_settings.db.damaged")
    node.signal("n1", signal.SIGTERM)
    assert node.wait("n1") == 0
