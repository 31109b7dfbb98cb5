"""Tests for creating a data directory from a backup.

The restored log is empty and starts after its base position.
"""

import os
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from dkv._errors import ExitCode, FatalError, Misconfigured
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.steps import run_to_completion
from dkv_actors.core.kv.version import Version
from dkv_actors.core.limits import MAX_REVISION, StateLimits
from dkv_actors.runtime.storage import start_checks
from dkv_actors.runtime.storage.data_dir import DataDirectory
from dkv_actors.state_machine.state_check import check_store
from dkv_services.backup.file_format import (
    BackupError,
)
from dkv_services.restore.new_directory import base_position, begin_restore, restore
from tests.support.backup.sample_backup import (
    BACKUP,
    SEED,
    build_replica,
    open_backup,
    read_disk_id,
    restore_sample,
    summarize_sample,
)


@pytest.mark.ci
def test_restored_directory_passes_start_checks_and_has_all_data(tmp_path: Path) -> None:
    replica = build_replica()
    directory = tmp_path / "d"
    restore_sample(directory)
    assert directory.stat().st_mode & 0o777 == 0o700
    data_directory = DataDirectory(directory)
    log_store = data_directory.log_store()
    watermark_store = data_directory.watermark_store()
    hard_state = log_store.hard_state()
    assert hard_state is not None
    state_store = data_directory.state_store(hard_state.disk_id)
    recovered = start_checks.verify(log_store, watermark_store, state_store.meta())
    assert recovered.seed == SEED
    assert recovered.last == recovered.start.base == base_position(SEED, summarize_sample())
    assert (recovered.start.name, recovered.start.voted_for, recovered.start.joining) == (
        "n1",
        0,
        False,
    )
    # The new cluster has yet to bootstrap, so it knows its members' names but not their disk ids.
    assert not recovered.start.config_history[-1].has_initial_config
    assert recovered.start.config_history[-1].names == ("n1", "n2")
    state = State(state_store, StateLimits())
    run_to_completion(check_store(state_store, state.keys))
    assert dict(state.key_index.items()) == dict(replica.state.key_index.items())
    assert state.applied_index == replica.state.applied_index
    assert state.incarnation.gaps.is_lost(state.revision)
    assert (state.state_hash, state.id_sum) == (replica.state.state_hash, replica.state.id_sum)
    assert len(state.sessions) == 0
    for resource in (state_store, log_store, watermark_store, data_directory):
        resource.close()


def test_backup_near_maximum_revision_is_rejected(tmp_path: Path) -> None:
    summary = summarize_sample()._replace(
        header=summarize_sample().header._replace(revision=MAX_REVISION - 9)
    )
    with pytest.raises(Misconfigured, match="outside the supported range"):
        restore(tmp_path / "d", "n1", SEED, summary, open_backup().versions(), Random(1))
    assert not (tmp_path / "d").exists()


@pytest.mark.parametrize(
    "name", ["log.db", "state.db", "state.7.db", "watermark", "local_settings.db"]
)
def test_existing_node_files_are_not_overwritten(tmp_path: Path, name: str) -> None:
    (tmp_path / "d").mkdir()
    (tmp_path / "d" / name).write_text("precious")
    with pytest.raises(Misconfigured, match=rf"node data \({name}"):
        restore_sample(tmp_path / "d")
    assert (tmp_path / "d" / name).read_text() == "precious"


@pytest.mark.ci
@pytest.mark.parametrize("name", ["lost+found", ".snapshot", ".Trash-0", "..data", "lock", "notes"])
def test_unrelated_files_do_not_prevent_restore(tmp_path: Path, name: str) -> None:
    (tmp_path / "d" / name).mkdir(parents=True)
    if name == "lock":
        (tmp_path / "d" / name).rmdir()
        (tmp_path / "d" / name).write_text("7\n")
    restore_sample(tmp_path / "d")
    assert (tmp_path / "d" / name).exists()


@pytest.mark.ci
def test_restore_can_be_repeated_only_after_a_crash(
    tmp_path: Path,
) -> None:
    directory = tmp_path / "d"

    def crash_after_first_batch() -> Iterator[list[Version]]:
        yield next(iter(open_backup().versions()))
        os._exit(9)

    child = os.fork()
    if not child:
        restore(directory, "n1", SEED, summarize_sample(), crash_after_first_batch(), Random(1))
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 9
    restore_sample(directory)
    disk_id = read_disk_id(directory)
    with pytest.raises(Misconfigured, match="already contains node data"):
        restore_sample(directory)
    assert read_disk_id(directory) == disk_id
    assert not (directory / "unfinished").exists()


@pytest.mark.ci
def test_failed_restore_leaves_only_the_mark(tmp_path: Path) -> None:
    """The backup file was changed between the check and the restore."""
    corrupt = bytearray(BACKUP)
    corrupt[-1] ^= 1
    with pytest.raises(BackupError):
        restore_sample(tmp_path / "d", data=bytes(corrupt))
    assert {path.name for path in (tmp_path / "d").iterdir()} == {
        ".gitignore",
        "lock",
        "unfinished",
    }
    restore_sample(tmp_path / "d")


def test_node_does_not_start_from_a_state_without_a_log(tmp_path: Path) -> None:
    restore_sample(tmp_path / "d")
    (tmp_path / "d" / "log.db").unlink()
    data_directory = DataDirectory(tmp_path / "d")
    with pytest.raises(FatalError, match="is missing or empty") as caught:
        data_directory.log_store()
    assert caught.value.exit_code is ExitCode.STORAGE_FAULT
    data_directory.close()


def test_restore_creates_missing_parents(tmp_path: Path) -> None:
    begin_restore(tmp_path / "a/b/n1")
    restore_sample(tmp_path / "c/d/n1")
    assert (tmp_path / "a/b/n1/unfinished").exists()
    assert (tmp_path / "c/d/n1/log.db").exists()
