"""Careless operators who open, delete, move or damage the files of a running node."""

import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from dkv.errors import ExitCode, RequestError
from tests.support.processes.cluster import Cluster
from tests.support.waiting import wait_until

_LOOK = """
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
    """One node without certificates that serves clients."""
    with Cluster(tmp_path, size=1, secure=False) as made:
        made.start()
        made.wait_serving()
        yield made


def keys_of(cluster: Cluster) -> list[bytes]:
    with cluster.client() as kv:
        return [item.key for item in kv.list(b"")]


def test_opening_the_databases_is_refused_and_loses_nothing(node: Cluster) -> None:
    """Once this deleted the WAL, and with it every write that was acknowledged later."""
    files = [node.data_dir("n1") / name for name in ("log.db", "state.db", "local_settings.db")]
    with node.client() as kv:
        kv.put(b"before", b"v")
        look = subprocess.run([sys.executable, "-c", _LOOK, *files], capture_output=True, text=True)
        assert look.stdout.splitlines() == ["database is locked"] * 3
        kv.put(b"later", b"v")
    node.kill("n1")
    node.start()
    assert keys_of(node) == [b"before", b"later"]


def _delete_what_seems_temporary(directory: Path) -> None:
    for name in ("log.db-wal", "state.db-wal", "lock", "watermark"):
        (directory / name).unlink()


def _rename(directory: Path) -> None:
    directory.rename(directory.with_name("old"))


def _rename_back(directory: Path) -> None:
    directory.with_name("old").rename(directory)


@pytest.mark.parametrize(
    ("harm", "mend", "is_idle"),
    [
        (_delete_what_seems_temporary, lambda _directory: None, False),
        (_rename, _rename_back, True),
    ],
    ids=["WALs, lock and watermark deleted", "directory renamed"],
)
def test_a_node_whose_files_are_taken_away_stops_and_loses_nothing(
    node: Cluster, harm: Callable[[Path], None], mend: Callable[[Path], None], is_idle: bool
) -> None:
    directory = node.data_dir("n1")
    acknowledged = []
    with node.client(timeout=5.0) as kv:
        for number in range(40):
            kv.put(b"%02d" % number, b"v" * 1_000)
            acknowledged.append(b"%02d" % number)
        harm(directory)
        if not is_idle:
            with suppress(RequestError):
                kv.put(b"99", b"more than the disk will hold")
                raise AssertionError("acknowledged after the files were gone")
    assert node.wait("n1") == ExitCode.FILES_CHANGED
    assert "while the node ran" in node.read_log("n1").splitlines()[-1]
    mend(directory)
    node.start()
    assert [key for key in keys_of(node) if key != b"99"] == acknowledged


def test_a_damaged_file_of_local_settings_is_set_aside(node: Cluster) -> None:
    node.stop("n1")
    path = node.data_dir("n1") / "local_settings.db"
    content = bytearray(path.read_bytes())
    content[4096] ^= 1  # the kind of the second page
    path.write_bytes(content)
    node.start()
    node.wait_serving()
    wait_until(
        lambda: "is called local_settings.db.damaged now" in node.read_log("n1"), "it is logged"
    )
    node.signal("n1", signal.SIGTERM)
    assert node.wait("n1") == 0
