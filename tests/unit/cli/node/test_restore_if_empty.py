"""Tests for `dkv restore --if-empty`, which runs before every start of a pod.

The command restores only before the deadline in `--until`, so that a member that later loses its
disk does not return with old data.
"""

import os
import shutil
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner

from dkv._errors import Misconfigured
from dkv._ids import ClusterSeed
from dkv_actors.core.cluster.discovery import NodeInfo, Stage
from dkv_actors.core.messages.entries import read_genesis
from dkv_actors.runtime.storage.data_dir import DataDirectory, list_node_files
from dkv_cli.node.restore import restore
from dkv_services.backup.file_format import BackupError
from dkv_services.restore.unattended import MAX_RESTORE_AHEAD_HOURS
from tests.support.actors.replica import Replica
from tests.support.backup.sample_backup import (
    back_up,
    read_disk_id,
    read_genesis_entry,
    restore_sample,
    until_option,
)
from tests.support.processes.cluster import make_certificates


def build_backup(value: bytes) -> bytes:
    replica = Replica()
    replica.put(b"k", value)
    return back_up(replica)


ONE_KEY_BACKUP = build_backup(b"v")
UNTIL_SOON = until_option(12)
UNTIL_PAST = until_option(-1)
INVALID_BACKUP = b"no backup"


def run_restore(
    directory: Path, *args: str, data: bytes = ONE_KEY_BACKUP, file: str = "", **variables: str
) -> str:
    """Run the command with a pod's environment. The directory's name is the node's name."""
    env = {
        "DKV_NAME": directory.name,
        "DKV_DATA_DIR": str(directory),
        "DKV_INITIAL_CLUSTER": "dkv-0,dkv-1,dkv-2",
        "DKV_HOST": "{name}.dkv-peers",
        **(variables or {"DKV_INSECURE": "1"}),
    }
    backup_path = directory.with_name("backup.dkv")
    backup_path.parent.mkdir(exist_ok=True)
    backup_path.write_bytes(data)
    arguments = [file or str(backup_path), "--if-empty", *args]
    result = CliRunner().invoke(restore, arguments, env=env, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


def read_seed(directory: Path) -> ClusterSeed:
    """Return the bootstrap settings in the first log entry, which determine the cluster id."""
    return read_genesis(read_genesis_entry(directory))


def test_each_restore_creates_another_cluster(tmp_path: Path) -> None:
    make_certificates(tmp_path / "certs", ())
    directories = (tmp_path / "a/dkv-0", tmp_path / "b/dkv-0")
    for directory in directories:
        file = str(tmp_path / "a/backup.dkv")
        run_restore(directory, UNTIL_SOON, file=file, DKV_CERTS=str(tmp_path / "certs"))
    first, second = map(read_seed, directories)
    assert first.trust_domain
    assert first.names == ("dkv-0", "dkv-1", "dkv-2")
    assert first.cluster_id() != second.cluster_id()


@pytest.mark.parametrize("name", ["dkv-1", "dkv-3"])
def test_only_the_first_member_restores(tmp_path: Path, name: str) -> None:
    assert "data from the cluster" in run_restore(tmp_path / name, UNTIL_SOON)
    assert not (tmp_path / name).exists()


def test_prepared_directory_is_accepted_only_from_the_same_options(tmp_path: Path) -> None:
    directory = tmp_path / "dkv-0"
    run_restore(directory, UNTIL_SOON)
    disk_id = read_disk_id(directory)
    assert "already contains node data" in run_restore(directory, UNTIL_SOON, data=INVALID_BACKUP)
    for options in ([until_option(2)], [UNTIL_SOON, "--to-revision=1"]):
        with pytest.raises(Misconfigured, match="restored with other options"):
            run_restore(directory, *options)
    assert read_disk_id(directory) == disk_id


@pytest.mark.parametrize("stage", [Stage.MEMBER, Stage.BOOTSTRAPPED])
def test_surviving_member_prevents_restore(
    tmp_path: Path, peers: list[NodeInfo], stage: Stage
) -> None:
    peers.append(NodeInfo("dkv-2", stage, ClusterSeed(b"", "dkv", ())))
    assert "still exists on dkv-2" in run_restore(tmp_path / "dkv-0", UNTIL_SOON)
    assert not (tmp_path / "dkv-0").exists()


@pytest.mark.parametrize("remaining_file", ["log.db", "state.db", "watermark"])
def test_partial_node_data_is_never_replaced(tmp_path: Path, remaining_file: str) -> None:
    directory = tmp_path / "dkv-0"
    run_restore(directory, UNTIL_SOON)
    for path in list_node_files(directory):
        if path.name != remaining_file:
            path.unlink()
    assert "already contains node data" in run_restore(directory, UNTIL_SOON)
    assert (directory / remaining_file).exists()


def test_lost_disk_is_restored_only_with_new_deadline(tmp_path: Path) -> None:
    directory = tmp_path / "dkv-0"
    assert "`dkvctl member replace dkv-0`" in run_restore(directory, UNTIL_PAST)
    assert not directory.exists()
    with closing(DataDirectory(directory)) as data_directory:  # As a node that waits to join.
        data_directory.log_store().close()
        data_directory.watermark_store().close()
    assert "1 key" in run_restore(directory, UNTIL_SOON)


def test_truncated_or_interrupted_restore_counts_as_empty(
    tmp_path: Path,
) -> None:
    directory = tmp_path / "dkv-0"
    for truncated in (b"", ONE_KEY_BACKUP[:-1]):
        with pytest.raises(BackupError):
            run_restore(directory, UNTIL_SOON, data=truncated)
        assert not list_node_files(directory)
    run_restore(tmp_path / "other/dkv-0", UNTIL_SOON)
    for until, output in ((UNTIL_PAST, "has passed"), (UNTIL_SOON, "1 key")):
        shutil.copy(tmp_path / "other/dkv-0" / "state.db", directory)
        # This marker file exists while a restore is in progress.
        (directory / "unfinished").touch()
        assert output in run_restore(directory, until)


@pytest.mark.parametrize(
    ("args", "message"),
    [
        ((), "must be used together"),
        ((until_option(MAX_RESTORE_AHEAD_HOURS + 12),), "hours in the future"),
    ],
    ids=["no time", "a distant time"],
)
def test_invalid_deadline_options_are_rejected(
    tmp_path: Path, args: tuple[str], message: str
) -> None:
    with pytest.raises(Misconfigured, match=message):
        run_restore(tmp_path / "dkv-0", *args)
    assert not (tmp_path / "dkv-0").exists()


@pytest.mark.parametrize("missing_file", ["nothing", "log.db", "watermark"])
def test_stale_unfinished_marker_does_not_delete_node_data(
    tmp_path: Path, missing_file: str
) -> None:
    """A node can start and store data in a directory that has only the `unfinished` marker."""
    directory = tmp_path / "dkv-0"
    run_restore(directory, UNTIL_SOON)
    (directory / "unfinished").touch()
    (directory / missing_file).unlink(missing_ok=True)
    state = (directory / "state.db").read_bytes()
    assert "already contains node data" in run_restore(directory, UNTIL_SOON)
    with pytest.raises(Misconfigured, match="already contains node data"):
        restore_sample(directory)
    assert (directory / "state.db").read_bytes() == state


@pytest.mark.ci
def test_waiting_for_backup_stops_at_deadline(tmp_path: Path) -> None:
    """Otherwise a member that lost its disk would never start, and could not be replaced."""
    directory = tmp_path / "dkv-0"
    read_fd, write_fd = os.pipe()
    with open(read_fd), open(write_fd, "w"):
        output = run_restore(directory, until_option(2 / 3600), file=f"/dev/fd/{read_fd}")
    assert "`dkvctl member replace dkv-0`" in output
    assert not list_node_files(directory)
