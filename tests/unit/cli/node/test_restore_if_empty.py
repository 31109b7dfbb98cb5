"""`dkv restore --if-empty` runs before every start of a pod, and restores only when it should."""

import os
import shutil
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from click.testing import CliRunner

from dkv.backup.file_format import BackupError
from dkv.errors import Misconfigured
from dkv.ids import ClusterSeed
from dkv.limits import MAX_RESTORE_AHEAD_HOURS
from dkv.messages.entries import Entry, read_genesis
from dkv_actors.storage.data_dir import DataDirectory, list_node_files
from dkv_cli.node.restore import restore
from tests.support.processes.cluster import make_certificates
from tests.support.replica import Replica
from tests.unit.actors.storage.test_restore import LIMITS, disk_of, make, saved


def backup(value: bytes) -> bytes:
    made = Replica(LIMITS)
    made.put(b"k", value)
    return saved(made)


def in_hours(hours: float) -> str:
    return f"--until={datetime.now(UTC) + timedelta(hours=hours):%Y-%m-%dT%H:%M:%SZ}"


DATA = backup(b"v")
SOON = in_hours(12)
PAST = in_hours(-1)
UNREAD = b"no backup"


def run(directory: Path, *words: str, data: bytes = DATA, file: str = "", **variables: str) -> str:
    """Run the command with the variables of the pod that is named like the folder."""
    env = {
        "DKV_NAME": directory.name,
        "DKV_DATA_DIR": str(directory),
        "DKV_INITIAL_CLUSTER": "dkv-0,dkv-1,dkv-2",
        "DKV_HOST": "{name}.dkv-peers",
        **(variables or {"DKV_INSECURE": "1"}),
    }
    stored = directory.with_name("backup.dkv")
    stored.parent.mkdir(exist_ok=True)
    stored.write_bytes(data)
    arguments = [file or str(stored), "--if-empty", *words]
    done = CliRunner().invoke(restore, arguments, env=env, catch_exceptions=False)
    assert done.exit_code == 0, done.output
    return done.output


def seed_in(directory: Path) -> ClusterSeed:
    with (
        closing(DataDirectory(directory)) as data_directory,
        closing(data_directory.log_store()) as log,
    ):
        hard = log.hard_state()
    assert hard is not None
    return read_genesis(Entry(1, 0, 0, 0, 0, hard.genesis, hard.genesis_checksum))[0]


def test_founders_make_one_cluster_only_of_the_same_backup_and_time(tmp_path: Path) -> None:
    make_certificates(tmp_path / "certs", ())
    cases = {
        "a/dkv-0": (SOON, DATA),
        "a/dkv-1": (SOON, DATA),
        "b/dkv-1": (SOON, backup(b"w")),
        "c/dkv-1": (in_hours(2), DATA),
    }
    for directory, (until, data) in cases.items():
        run(tmp_path / directory, until, data=data, DKV_CERTS=str(tmp_path / "certs"))
    first, second, *others = (seed_in(tmp_path / directory) for directory in cases)
    assert first == second
    assert first.authority
    assert first.names == ("dkv-0", "dkv-1", "dkv-2")
    assert len({seed.cluster_id() for seed in (first, *others)}) == 3


def test_a_node_keeps_its_data_and_a_newcomer_gets_none(tmp_path: Path) -> None:
    directory = tmp_path / "dkv-0"
    run(directory, SOON)
    disk = disk_of(directory)
    for until in (SOON, PAST, in_hours(1_000)):
        assert "has a node's data" in run(directory, until, data=UNREAD)
    assert disk_of(directory) == disk
    assert "no founder" in run(tmp_path / "dkv-3", SOON, data=UNREAD)
    assert not (tmp_path / "dkv-3").exists()


@pytest.mark.parametrize("left", ["log.db", "state.db", "watermark"])
def test_the_rest_of_a_node_is_never_replaced(tmp_path: Path, left: str) -> None:
    directory = tmp_path / "dkv-0"
    run(directory, SOON)
    for path in list_node_files(directory):
        if path.name != left:
            path.unlink()
    assert "has a node's data" in run(directory, SOON)
    assert (directory / left).exists()


def test_a_disk_that_is_lost_later_is_restored_only_with_a_new_time(tmp_path: Path) -> None:
    directory = tmp_path / "dkv-1"
    assert "`dkvctl member replace dkv-1`" in run(directory, PAST)
    assert not directory.exists()
    with closing(DataDirectory(directory)) as data_directory:  # the node starts, and waits to join
        data_directory.log_store().close()
        data_directory.watermark_store().close()
    assert "1 key" in run(directory, SOON)


def test_a_cut_stream_leaves_nothing_and_a_killed_restore_counts_for_nothing(
    tmp_path: Path,
) -> None:
    directory = tmp_path / "dkv-0"
    for cut in (b"", DATA[:-1]):
        with pytest.raises(BackupError):
            run(directory, SOON, data=cut)
        assert not directory.exists()
    run(tmp_path / "dkv-1", SOON)
    directory.mkdir()
    for until, told in ((PAST, "has passed"), (SOON, "1 key")):
        shutil.copy(tmp_path / "dkv-1" / "state.db", directory)
        (directory / "unfinished").touch()
        assert told in run(directory, until)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ((), "need each other"),
        ((in_hours(MAX_RESTORE_AHEAD_HOURS + 12),), "hours ahead"),
        ((SOON, "--salt=" + "0" * 32), "excludes --salt"),
    ],
    ids=["no time", "a distant time", "a salt"],
)
def test_the_permission_must_end_soon(tmp_path: Path, words: tuple[str], message: str) -> None:
    with pytest.raises(Misconfigured, match=message):
        run(tmp_path / "dkv-0", *words)
    assert not (tmp_path / "dkv-0").exists()


@pytest.mark.parametrize("lost", ["nothing", "log.db", "watermark"])
def test_the_mark_of_a_killed_restore_does_not_cost_a_node_its_data(
    tmp_path: Path, lost: str
) -> None:
    """A node starts beside the mark, if the restore wrote nothing else or the rest was deleted."""
    directory = tmp_path / "dkv-0"
    run(directory, SOON)
    (directory / "unfinished").touch()
    (directory / lost).unlink(missing_ok=True)
    state = (directory / "state.db").read_bytes()
    assert "has a node's data" in run(directory, SOON)
    with pytest.raises(Misconfigured, match="is a node's data directory already"):
        make(directory)
    assert (directory / "state.db").read_bytes() == state


def test_the_wait_for_the_backup_ends_with_the_permission(tmp_path: Path) -> None:
    """Otherwise a founder that has lost its disk would never start, and could not be replaced."""
    directory = tmp_path / "dkv-0"
    silent, sender = os.pipe()
    with open(silent), open(sender, "w"):
        told = run(directory, in_hours(2 / 3600), file=f"/dev/fd/{silent}")
    assert "`dkvctl member replace dkv-0`" in told
    assert not directory.exists()
