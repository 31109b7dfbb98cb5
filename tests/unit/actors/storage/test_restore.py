"""`dkv restore` makes a data directory that a node accepts, or none."""

import io
import os
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from dkv.backup.file_format import (
    BackupError,
    BackupReader,
    BackupSummary,
    parse_header,
    save_backup,
    verify_backup,
)
from dkv.errors import ExitCode, FatalError, Misconfigured
from dkv.ids import ClusterSeed
from dkv.kv.reads.backup import backup_metadata
from dkv.kv.state import State
from dkv.kv.steps import run_to_completion
from dkv.kv.version import Version
from dkv.limits import MAX_REVISION, ClusterLimits
from dkv_actors.state_machine.state_check import check_store
from dkv_actors.storage import start_checks
from dkv_actors.storage.data_dir import DataDirectory
from dkv_actors.storage.restore import base_position, restore
from tests.support.replica import Replica

LIMITS = ClusterLimits(value_bytes_max=2_000_000, request_bytes_max=2_100_000)
FOUNDING = ClusterSeed(b"a" * 32, "token", ("n1", "n2"), b"s" * 16)


def original() -> Replica:
    made = Replica(LIMITS)
    for number in range(400):
        made.put(b"%d" % (number % 150), bytes(number * 50))
    made.do("delete_range", start=b"7", end=b"8")
    return made


def saved(made: Replica) -> bytes:
    file = io.BytesIO()
    parts = []
    versions, after, _of = made.read("snapshot").result
    while versions:
        parts.append([Version(*fields) for fields in versions])
        versions, after, _of = made.read(
            "snapshot", revision=made.state.revision, after=after
        ).result
    save_backup(file, parse_header(backup_metadata(made.state), 1), parts)
    return file.getvalue()


DATA = saved(original())


def reader(data: bytes = DATA) -> BackupReader:
    return BackupReader(io.BytesIO(data), "f")


def contents() -> BackupSummary:
    return verify_backup(reader())


def make(directory: Path, name: str = "n1", data: bytes = DATA) -> None:
    restore(directory, name, FOUNDING, contents(), reader(data).versions(), Random(1))


def test_a_node_accepts_the_directory_and_finds_everything(tmp_path: Path) -> None:
    made = original()
    directory = tmp_path / "d"
    make(directory)
    assert directory.stat().st_mode & 0o777 == 0o700
    data_directory = DataDirectory(directory)
    log_store = data_directory.log_store()
    watermark_store = data_directory.watermark_store()
    hard = log_store.hard_state()
    assert hard is not None
    table = data_directory.state_store(hard.disk_id)
    found = start_checks.verify(log_store, watermark_store, table.meta())
    assert (found.seed._replace(backup=b""), found.limits) == (FOUNDING, LIMITS)
    assert found.seed.backup.startswith(contents().digest)
    assert found.last == found.start.base == base_position(FOUNDING, contents())
    assert (found.start.name, found.start.voted_for, found.start.joining) == ("n1", 0, False)
    assert not found.start.config_history[-1].is_formed
    assert found.start.config_history[-1].names == ("n1", "n2")
    state = State(table, LIMITS)
    run_to_completion(check_store(table, state.keys))
    assert dict(state.key_index.items()) == dict(made.state.key_index.items())
    assert state.applied_index == made.state.applied_index
    assert state.revision >= made.state.revision + 10**9
    assert (state.state_hash, state.id_sum) == (made.state.state_hash, made.state.id_sum)
    assert len(state.sessions) == 0
    for each in (table, log_store, watermark_store, data_directory):
        each.close()


def test_a_backup_without_room_for_new_revisions_is_refused(tmp_path: Path) -> None:
    full = contents()._replace(header=contents().header._replace(revision=MAX_REVISION - 9))
    with pytest.raises(Misconfigured, match="no room for new revisions"):
        restore(tmp_path / "d", "n1", FOUNDING, full, reader().versions(), Random(1))
    assert not (tmp_path / "d").exists()


def test_two_members_of_one_restoration_differ_only_in_disk_id_and_name(tmp_path: Path) -> None:
    hards = []
    for number, name in enumerate(("n1", "n2")):
        place = tmp_path / name
        restore(place, name, FOUNDING, contents(), reader().versions(), Random(number))
        data_directory = DataDirectory(place)
        log_store = data_directory.log_store()
        hards.append(log_store.hard_state())
        log_store.close()
        data_directory.close()
    first, second = hards
    assert first is not None
    assert second is not None
    assert first.disk_id != second.disk_id
    assert first._replace(disk_id=0, name="") == second._replace(disk_id=0, name="")


@pytest.mark.parametrize(
    "name", ["log.db", "state.db", "state.7.db", "watermark", "local_settings.db"]
)
def test_files_that_a_node_may_have_written_are_left_alone(tmp_path: Path, name: str) -> None:
    (tmp_path / "d").mkdir()
    (tmp_path / "d" / name).write_text("precious")
    with pytest.raises(Misconfigured, match=f"it holds {name}"):
        make(tmp_path / "d")
    assert (tmp_path / "d" / name).read_text() == "precious"


@pytest.mark.parametrize("name", ["lost+found", ".snapshot", ".Trash-0", "..data", "lock", "notes"])
def test_files_that_a_new_volume_contains_are_no_obstacle(tmp_path: Path, name: str) -> None:
    (tmp_path / "d" / name).mkdir(parents=True)
    if name == "lock":
        (tmp_path / "d" / name).rmdir()
        (tmp_path / "d" / name).write_text("7\n")
    make(tmp_path / "d")
    assert (tmp_path / "d" / name).exists()


def disk_of(directory: Path) -> int:
    with (
        closing(DataDirectory(directory)) as data_directory,
        closing(data_directory.log_store()) as log_store,
    ):
        hard = log_store.hard_state()
    assert hard is not None
    return hard.disk_id


def test_a_killed_restore_can_be_repeated_and_a_finished_one_changes_nothing(
    tmp_path: Path,
) -> None:
    directory = tmp_path / "d"

    def killed() -> Iterator[list[Version]]:
        yield next(iter(reader().versions()))
        os._exit(9)

    child = os.fork()
    if not child:
        restore(directory, "n1", FOUNDING, contents(), killed(), Random(1))
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 9
    assert restore(directory, "n1", FOUNDING, contents(), reader().versions(), Random(2))
    disk = disk_of(directory)
    assert not restore(directory, "n1", FOUNDING, contents(), reader().versions(), Random(3))
    assert disk_of(directory) == disk
    for name, seed in (("n2", FOUNDING), ("n1", FOUNDING._replace(salt=b"t" * 16))):
        with pytest.raises(Misconfigured, match="is a node's data directory already"):
            restore(directory, name, seed, contents(), reader().versions(), Random(4))
    assert disk_of(directory) == disk


def test_a_failed_restore_leaves_nothing_behind(tmp_path: Path) -> None:
    """The backup file was changed between the check and the restore."""
    damaged = bytearray(DATA)
    damaged[-1] ^= 1
    with pytest.raises(BackupError):
        make(tmp_path / "d", data=bytes(damaged))
    assert not (tmp_path / "d").exists()
    make(tmp_path / "d")


def test_no_node_starts_on_the_remains_of_a_killed_restore(tmp_path: Path) -> None:
    """The log is made last, so a killed restore leaves a state without a log."""
    make(tmp_path / "d")
    (tmp_path / "d" / "log.db").unlink()
    data_directory = DataDirectory(tmp_path / "d")
    with pytest.raises(FatalError, match="`dkv restore` was interrupted") as caught:
        data_directory.log_store()
    assert caught.value.exit_code is ExitCode.STORAGE_FAULT
    data_directory.close()
