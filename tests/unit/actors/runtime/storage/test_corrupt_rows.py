"""Corrupt rows that SQLite returns without an error must be reported as storage faults.

A flipped bit can change a column's type or the schema. That must not surface as an arbitrary
exception, which would look like a bug in dkv.
"""

import shutil
import sqlite3
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

import pytest
from msgspec.structs import replace

from dkv._errors import ExitCode, FatalError
from dkv._ids import ClusterSeed
from dkv_actors.core.kv.keys import Keys
from dkv_actors.core.kv.steps import run_to_completion
from dkv_actors.core.kv.store import Meta, RecordId, RecordKind
from dkv_actors.core.kv.version import Version, id_at
from dkv_actors.core.log_store import DIRECTORY_FORMAT, HardState
from dkv_actors.core.messages.entries import Entry, EntryKind, create_entry, genesis, is_intact
from dkv_actors.runtime.storage.log_db import SqliteLogStore
from dkv_actors.runtime.storage.state_db import SqliteStateStore
from dkv_actors.state_machine.state_check import check_store

GENESIS = genesis(ClusterSeed(b"", "dkv", ("n1",)))


def make_log(directory: Path) -> Path:
    log_store = SqliteLogStore(directory / "log.db")
    log_store.create(
        HardState(DIRECTORY_FORMAT, "n1", 7, False, GENESIS.payload, GENESIS.checksum), (GENESIS,)
    )
    entry = GENESIS
    entries = []
    for index in range(2, 60):
        entry = create_entry(
            entry.checksum,
            index=index,
            term=1,
            kind=EntryKind.COMMANDS,
            cluster_time_ms=index,
            timestamp_ms=index,
            payload=b"x" * index,
        )
        entries.append(entry)
    log_store.replace(0, entries)
    log_store.close()
    return directory / "log.db"


def make_state(directory: Path) -> Path:
    store = SqliteStateStore(directory / "state.db", 7)
    for n in range(1, 80):
        previous = id_at(n - 9, 0) if n > 9 else 0
        key = b"k%d" % (n % 9)
        value = b"v" * n if n % 5 else None
        store.add(Version(id_at(n, 0), key, value, n, 1, 0, "a", n, n, previous))
    # At startup, the sum of all version ids reveals missing versions.
    id_sum = sum(id_at(n, 0) for n in range(1, 80))
    store.commit(
        Meta(7, applied_index=59, revision=79, id_sum=id_sum),
        [(RecordId(RecordKind.SESSION, 1), b"session")],
        [],
    )
    store.close()
    return directory / "state.db"


def read_log(path: Path) -> bool:
    """Read the log as a node does at startup. Return whether the checksum chain is valid."""
    log_store = SqliteLogStore(path)
    try:
        log_store.hard_state()
        previous: Entry | None = None
        for entry in log_store.entries(1, 1_000):
            if previous is not None and not is_intact(entry, previous.checksum):
                return False
            previous = entry
        return True
    finally:
        # `orderly=False` closes the file without committing, as a crash would.
        log_store._db.close(orderly=False)


def read_state(path: Path) -> bool:
    store = SqliteStateStore(path, 7)
    try:
        # Records are the rows of the table `sessions`.
        list(store.records())
        run_to_completion(check_store(store, Keys()))
        for number in range(70, 80):
            store.version(id_at(number, 0))
        return True
    finally:
        store.close(orderly=False)


def execute_sql(path: Path, statement: str, value: Any) -> None:
    database = sqlite3.connect(path)
    database.execute(statement, (value,))
    database.commit()
    database.close()


@pytest.mark.ci
@pytest.mark.parametrize("value", [None, "text", b"bytes", 0.5])
@pytest.mark.parametrize(
    "field", ["term", "kind", "cluster_time_ms", "timestamp_ms", "payload", "checksum"]
)
def test_entry_with_wrong_column_type_is_not_intact(
    tmp_path: Path, field: str, value: object
) -> None:
    previous, entry = SqliteLogStore(make_log(tmp_path)).entries(6, 7)
    assert is_intact(entry, previous.checksum)
    assert not is_intact(replace(entry, **{field: value}), previous.checksum)


@pytest.mark.ci
@pytest.mark.parametrize("value", ["text", b"bytes", 0.5])
@pytest.mark.parametrize("column", ["body", "checksum"])
def test_version_with_wrong_column_type_is_a_storage_fault(
    tmp_path: Path, column: str, value: object
) -> None:
    path = make_state(tmp_path)
    execute_sql(
        path, f"UPDATE versions SET {column} = ? WHERE id = (SELECT max(id) FROM versions)", value
    )
    with pytest.raises(FatalError) as caught:
        read_state(path)
    assert caught.value.exit_code is ExitCode.STORAGE_FAULT


@pytest.mark.parametrize(
    ("make", "read", "statement"),
    [
        (make_log, read_log, "UPDATE hard SET state = ?"),
        (make_state, read_state, "UPDATE meta SET state = ?"),
        (make_state, read_state, "UPDATE records SET state = ?"),
    ],
)
def test_metadata_with_wrong_column_type_is_a_storage_fault(
    tmp_path: Path, make: Callable[[Path], Path], read: Callable[[Path], bool], statement: str
) -> None:
    path = make(tmp_path)
    execute_sql(path, statement, "text")
    with pytest.raises(FatalError) as caught:
        read(path)
    assert caught.value.exit_code is ExitCode.STORAGE_FAULT


@pytest.mark.ci
@pytest.mark.parametrize(
    ("make", "read"), [(make_log, read_log), (make_state, read_state)], ids=["log", "state"]
)
def test_flipped_bits_raise_only_storage_errors(
    tmp_path: Path, make: Callable[[Path], Path], read: Callable[[Path], bool]
) -> None:
    rng = Random(1)
    original = make(tmp_path).read_bytes()
    outcomes = set()
    for number in range(400):
        content = bytearray(original)
        for _ in range(rng.choice((1, 1, 3, 8))):
            page = rng.randrange(len(content) // 4096) * 4096
            offset = page + rng.choice((rng.randrange(200), 4095 - rng.randrange(2_500)))
            content[offset] ^= 1 << rng.randrange(8)
        directory = tmp_path / f"{number}"
        directory.mkdir()
        path = directory / "corrupt.db"
        path.write_bytes(content)
        try:
            outcomes.add(read(path))
        except (FatalError, sqlite3.Error) as error:
            outcomes.add(type(error))
        shutil.rmtree(directory)
    assert {True, FatalError} <= outcomes
