"""The state store. Tests of its interface run against both SQLite and the simulator's fake."""

import sqlite3
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from zlib import crc32

import msgpack
import pytest
from msgspec.structs import replace

from dkv._errors import ExitCode, FatalError
from dkv_actors.core.kv.key_index import unpack_latest
from dkv_actors.core.kv.keys import Keys
from dkv_actors.core.kv.steps import STEP_US, run_to_completion
from dkv_actors.core.kv.store import Meta, RecordId, RecordKind, Store
from dkv_actors.core.kv.version import Version, id_at
from dkv_actors.runtime.storage.state_db import FORMAT, SqliteStateStore
from dkv_actors.state_machine.state_check import check_store
from tests.support.stores import MemoryStateStore, SimDisk

Reopen = Callable[[], Store]
DISK_ID = 7


def make_version(
    revision: int, key: bytes, value: bytes | None = b"v", sub: int = 0, previous: int = 0
) -> Version:
    """Return a version. `sub` is its sub-revision, and `previous` the key's previous revision."""
    live = value is not None
    return Version(
        id_at(revision, sub),
        key,
        value,
        revision * live,
        int(live),
        0,
        "anna",
        5,
        6,
        id_at(previous, 0),
    )


VERSIONS = (
    make_version(1, b"a"),
    make_version(2, b"b"),
    make_version(3, b"a", b"again", previous=1),
    make_version(4, b"c", sub=0),
    make_version(4, b"d", sub=1),
    make_version(5, b"b", None, previous=2),
    make_version(6, b"\xff\xff", b""),
)
ID_SUM = sum(v.id for v in VERSIONS)


def commit(store: Store, *args: Any) -> None:
    """Commit and wait for completion."""
    store.commit(*args)
    assert store.poll_commit(wait=True)


def scan_all(store: Store) -> list[Version]:
    versions: list[Version] = []
    while batch := store.scan(versions[-1].id if versions else -1):
        versions += batch
    return versions


def load_all(store: Store) -> Store:
    """Load all versions once, as a node must after opening the store."""
    version_id = -1
    while batch := store.load(version_id):
        version_id = batch[-1].id
    return store


def run_startup_check(store: Store) -> dict[bytes, int]:
    """Verify the store as a node does at startup, and return the resulting key index."""
    keys = Keys()
    run_to_completion(check_store(store, keys))
    index = dict(keys.index.items())
    assert sorted([*keys.live.iter_from(b""), *keys.deleted.iter_from(b"")]) == sorted(index)
    return index


@pytest.fixture(params=["memory", "sqlite"])
def crash_and_reopen(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Reopen]:
    """A function that discards uncommitted changes, as a crash would, and opens the store."""
    disk = SimDisk()
    open_stores: list[SqliteStateStore] = []

    def memory() -> Store:
        disk.lose_unsynced()
        return MemoryStateStore(disk, DISK_ID)

    def sqlite() -> Store:
        for store in open_stores:
            store.close(orderly=False)
        open_stores[:] = [SqliteStateStore(tmp_path / "state.db", DISK_ID)]
        return open_stores[0]

    yield lambda: load_all(memory() if request.param == "memory" else sqlite())
    for store in open_stores:
        store.close(orderly=False)


@pytest.fixture
def store(crash_and_reopen: Reopen) -> Store:
    """A store that contains VERSIONS, uncommitted."""
    store = crash_and_reopen()
    for version in VERSIONS:
        store.add(version)
    return store


META = Meta(
    DISK_ID,
    9,
    2,
    b"12345678",
    6,
    id_sum=ID_SUM,
    state_hash=2**64 - 1,
    last_session_id=3,
    record_sum=2**64 - 1,  # A checksum over all records.
)


def test_new_store_is_empty_and_has_disk_id(crash_and_reopen: Reopen) -> None:
    store = crash_and_reopen()
    assert store.meta() == Meta(DISK_ID)
    assert list(store.records()) == []
    assert store.scan(-1) == []


def test_added_versions_are_readable_before_they_are_committed(store: Store) -> None:
    for version in VERSIONS:
        assert store.version(version.id) == version


def test_committed_versions_survive_together_with_their_meta(
    store: Store, crash_and_reopen: Reopen
) -> None:
    commit(
        store,
        META,
        [(RecordId(RecordKind.SESSION, 1), b"one"), (RecordId(RecordKind.SESSION, 2), b"two")],
        [],
    )
    store.add(make_version(7, b"a", b"lost", previous=3))
    store.add(make_version(8, b"lost"))
    reopened = crash_and_reopen()
    assert reopened.meta() == META
    assert scan_all(reopened) == list(VERSIONS)
    assert list(reopened.records()) == [
        (RecordId(RecordKind.SESSION, 1), b"one"),
        (RecordId(RecordKind.SESSION, 2), b"two"),
    ]


def test_uncommitted_versions_are_gone_after_a_crash_and_can_be_added_again(
    store: Store, crash_and_reopen: Reopen
) -> None:
    assert len(scan_all(store)) == len(VERSIONS)  # Reading does not commit.
    reopened = crash_and_reopen()
    assert reopened.meta() == Meta(DISK_ID)
    assert scan_all(reopened) == []
    for version in VERSIONS:
        reopened.add(version)
    assert scan_all(reopened) == list(VERSIONS)


@pytest.mark.ci
@pytest.mark.parametrize("size", [0, 1, 250, 1_000, 1_990, 2_000, 3_970, 4_000, 9_000])
def test_versions_of_any_size_round_trip(crash_and_reopen: Reopen, size: int) -> None:
    store = crash_and_reopen()
    versions = [
        make_version(n, b"k%d" % n, bytes([n % 256]) * (size + n % 40)) for n in range(1, 300)
    ]
    for number, version in enumerate(versions):
        store.add(version)
        if number % 90 == 7:
            commit(store, META, [], [])
    commit(store, META, [], [])
    reopened = crash_and_reopen()
    assert scan_all(reopened) == versions
    for version in reversed(versions):
        assert reopened.version(id_at(version.revision, 0)) == version


@pytest.mark.ci
@pytest.mark.parametrize("size", [0, 32, 1_000])
def test_load_batch_is_bounded(crash_and_reopen: Reopen, size: int) -> None:
    store = crash_and_reopen()
    value = bytes(size)
    for n in range(1, 5_000):
        store.add(make_version(n, b"%d" % n, value))
    commit(store, META, [], [])
    # A node loads one batch per step, and a step should take at most STEP_US microseconds. Loading
    # a version takes about 1 us, so STEP_US also bounds the number of versions in a batch.
    assert 0 < len(crash_and_reopen().load(-1)) <= STEP_US


def test_commit_updates_and_deletes_sessions(store: Store, crash_and_reopen: Reopen) -> None:
    commit(
        store,
        META,
        [(RecordId(RecordKind.SESSION, 1), b"one"), (RecordId(RecordKind.SESSION, 2), b"two")],
        [],
    )
    commit(
        store,
        META,
        [(RecordId(RecordKind.SESSION, 2), b"second"), (RecordId(RecordKind.SESSION, 3), b"three")],
        [RecordId(RecordKind.SESSION, 1), RecordId(RecordKind.LEASE, 2)],
    )
    assert list(crash_and_reopen().records()) == [
        (RecordId(RecordKind.SESSION, 2), b"second"),
        (RecordId(RecordKind.SESSION, 3), b"three"),
    ]


def test_a_diverged_replica_records_that_and_drops_uncommitted_versions(
    store: Store, crash_and_reopen: Reopen
) -> None:
    commit(store, META, [], [])
    store.add(make_version(7, b"wrong"))
    store.mark_diverged(META._replace(diverged=True))
    reopened = crash_and_reopen()
    assert reopened.meta() == META._replace(diverged=True)
    assert scan_all(reopened) == list(VERSIONS)


def test_the_startup_check_fills_the_key_index(store: Store) -> None:
    commit(store, META, [], [])
    # For each key, the index holds the latest version's id, the create revision and the put count.
    assert {key: unpack_latest(latest) for key, latest in run_startup_check(store).items()} == {
        b"a": (id_at(3, 0), 3, 1),
        b"b": (id_at(5, 0), 0, 0),
        b"c": (id_at(4, 0), 4, 1),
        b"d": (id_at(4, 1), 4, 1),
        b"\xff\xff": (id_at(6, 0), 6, 1),
    }


def test_a_version_that_is_missing_is_a_storage_fault(store: Store) -> None:
    # These ids are before, between and after the existing versions.
    for version_id in (0, id_at(3, 1), id_at(50, 0)):
        with pytest.raises(FatalError) as caught:
            store.version(version_id)
        assert caught.value.exit_code is ExitCode.STORAGE_FAULT


def test_versions_are_readable_during_background_commit(
    store: Store, crash_and_reopen: Reopen
) -> None:
    """Until `poll_commit` is called, the commit may or may not have completed."""
    store.commit(META, [], [])
    later = make_version(7, b"e")
    store.add(later)
    for _ in range(100):
        assert store.version(id_at(3, 0)) == VERSIONS[2]
        assert scan_all(store) == [*VERSIONS, later]
    assert store.poll_commit(wait=True)
    assert scan_all(store) == [*VERSIONS, later]
    assert scan_all(crash_and_reopen()) == list(VERSIONS)


def test_closing_drops_uncommitted_versions(store: Store, crash_and_reopen: Reopen) -> None:
    commit(store, META, [], [])
    store.add(make_version(7, b"e"))
    store.close()
    assert scan_all(crash_and_reopen()) == list(VERSIONS)


_DROP_NOT_NULL = "UPDATE sqlite_master SET sql = replace(sql, 'NOT NULL', '')"


def open_corrupt_store(path: Path, *statements: str) -> SqliteStateStore:
    """Create a store, corrupt it with SQL statements, and reopen it."""
    store = SqliteStateStore(path / "state.db", DISK_ID)
    for version in VERSIONS:
        store.add(version)
    commit(store, META, [(RecordId(RecordKind.SESSION, 1), b"one")], [])
    store.close()
    for statement in statements:
        _alter(path, statement)
    return SqliteStateStore(path / "state.db", DISK_ID)


def _alter(path: Path, statement: str) -> None:
    connection = sqlite3.connect(path / "state.db")
    connection.execute("PRAGMA writable_schema = ON")
    connection.execute(statement)
    connection.commit()
    connection.close()


@pytest.mark.ci
@pytest.mark.parametrize(
    "change",
    [
        "body = x'00'",
        "body = NULL",
        "body = substr(body, 2)",
        "body = CAST(substr(body, 1, 20) || x'ff' || substr(body, 22) AS BLOB)",
        "body = (SELECT body FROM versions WHERE id = 4096)",  # Another row's contents.
        "checksum = checksum + 1",
        "checksum = 0.5",
        "body = 'x'",  # A flipped bit in a row header can change the type.
        "checksum = 'x'",
    ],
)
def test_corrupt_row_is_detected_at_startup(tmp_path: Path, change: str) -> None:
    update = f"UPDATE versions SET {change} WHERE id = {id_at(3, 0)}"
    store = open_corrupt_store(tmp_path, _DROP_NOT_NULL, update)
    with pytest.raises(FatalError, match="is corrupt") as caught:
        run_startup_check(store)
    assert caught.value.exit_code is ExitCode.STORAGE_FAULT
    store.close()


@pytest.mark.parametrize(
    "statement",
    [
        "UPDATE versions SET body = NULL WHERE id = 12288",
        "UPDATE versions SET body = substr(body, 2) WHERE id = 12288",
        "UPDATE versions SET body = 'x' WHERE id = 12288",
        "DELETE FROM versions WHERE id = 12288",  # A corrupt page can hide rows.
        "UPDATE versions SET id = 12289 WHERE id = 12288",
        "UPDATE versions SET checksum = checksum + 1 WHERE id = 12288",
        "REPLACE INTO versions SELECT 12288, body, checksum FROM versions WHERE id = 4096",
    ],
)
def test_row_corrupted_after_startup_is_detected_on_read(tmp_path: Path, statement: str) -> None:
    store = open_corrupt_store(tmp_path, _DROP_NOT_NULL)
    load_all(store)
    assert scan_all(store) == list(VERSIONS)
    store._db.execute(statement)
    for read in (
        lambda: store.version(id_at(3, 0)),
        lambda: store.versions([id_at(4, 0), id_at(3, 0)], 1_000),
        lambda: store.scan(0, through=id_at(3, 0)),
        lambda: scan_all(store),
    ):
        with pytest.raises(FatalError, match="is corrupt") as caught:
            read()
        assert caught.value.exit_code is ExitCode.STORAGE_FAULT
    assert store.version(id_at(4, 0)) == VERSIONS[3]
    store.close()


def test_resurrected_row_is_never_read_and_is_detected_at_startup(tmp_path: Path) -> None:
    """After a lost write, a deleted row is back, and still matches its checksum."""
    store = open_corrupt_store(tmp_path)
    load_all(store)
    dropped_id = VERSIONS[0].id
    (row,) = store._db.execute("SELECT * FROM versions WHERE id = ?", (dropped_id,))
    store.drop([dropped_id])
    commit(store, META._replace(id_sum=ID_SUM - dropped_id), [], [])
    store._db.execute("INSERT INTO versions VALUES (?, ?, ?)", row)
    assert scan_all(store) == list(VERSIONS[1:])
    assert store.drop([dropped_id]) == (1, 0)
    for read in (lambda: store.version(dropped_id), lambda: run_startup_check(store)):
        with pytest.raises(FatalError, match="is corrupt"):
            read()
    store.close()


def test_purge_of_a_hidden_row_fails(tmp_path: Path) -> None:
    store = open_corrupt_store(tmp_path)
    load_all(store)
    store._db.execute("DELETE FROM versions WHERE id = ?", (VERSIONS[0].id,))
    store.drop([VERSIONS[0].id, VERSIONS[1].id])
    with pytest.raises(store.errors, match="is missing") as caught:
        commit(store, META, [], [])
    assert store.to_fatal_error(caught.value).exit_code is ExitCode.STORAGE_FAULT
    store.close()


@pytest.mark.parametrize(
    ("statement", "message"),
    [
        ("DELETE FROM versions WHERE id = 12288", "versions are missing"),
        ("DELETE FROM versions WHERE id = 24576", "versions are missing"),
        ("DELETE FROM versions WHERE id = 4096", "invalid reference"),
        ("UPDATE versions SET id = 1 WHERE id = 24576", "is corrupt"),
    ],
)
def test_missing_or_moved_row_is_detected_at_startup(
    tmp_path: Path, statement: str, message: str
) -> None:
    store = open_corrupt_store(tmp_path, statement)
    with pytest.raises(FatalError, match=message) as caught:
        run_startup_check(store)
    assert caught.value.exit_code is ExitCode.STORAGE_FAULT
    store.close()


def test_row_from_another_data_directory_is_detected(tmp_path: Path) -> None:
    """After a lost write, a disk block still has the content of a deleted file."""
    other = SqliteStateStore(tmp_path / "other.db", DISK_ID + 1)
    other.add(replace(VERSIONS[0], value=b"w"))
    commit(other, other.meta(), [], [])
    (row,) = other._db.execute("SELECT * FROM versions")
    other.close()
    store = open_corrupt_store(tmp_path)
    load_all(store)
    store._db.execute("REPLACE INTO versions VALUES (?, ?, ?)", row)
    with pytest.raises(FatalError, match="is corrupt"):
        scan_all(store)
    store.close()


@pytest.mark.parametrize("number", [4, FORMAT + 1])
def test_unsupported_format_is_refused(tmp_path: Path, number: int) -> None:
    packed = msgpack.packb((number, *Meta(DISK_ID)))
    store = SqliteStateStore(tmp_path / "state.db", DISK_ID)
    store._db.execute("UPDATE meta SET state = ?, checksum = ?", (packed, crc32(packed)))
    store.close()
    with pytest.raises(FatalError, match=f"format {number}") as caught:
        SqliteStateStore(tmp_path / "state.db", DISK_ID)
    # This exit code tells the operator to install a newer version of dkv.
    assert caught.value.exit_code is ExitCode.UPGRADE_REQUIRED


@pytest.mark.parametrize(
    "change",
    ["state = x'6f6f6f'", "state = 'one'", "checksum = checksum + 1", "id = 2", "kind = 2"],
)
def test_corrupt_record_is_a_storage_fault(tmp_path: Path, change: str) -> None:
    store = open_corrupt_store(tmp_path, f"UPDATE records SET {change}")
    with pytest.raises(FatalError, match="record"):
        store.records()
    store.close()


@pytest.mark.parametrize(
    "statement",
    ["UPDATE meta SET checksum = checksum + 1", "UPDATE meta SET state = 7", "DELETE FROM meta"],
)
def test_corrupt_meta_row_is_a_storage_fault(tmp_path: Path, statement: str) -> None:
    with pytest.raises(FatalError, match="meta"):
        open_corrupt_store(tmp_path, statement)


class _CyclicStore(MemoryStateStore):
    """A store whose scan loops back to the start, as in a corrupt b-tree."""

    def load(self, after: int) -> list[Version]:
        return super().load(after if after < id_at(4, 0) else -1)


def test_cyclic_scan_is_a_storage_fault() -> None:
    """The check must neither run for ever nor succeed."""
    disk = SimDisk()
    store = MemoryStateStore(disk, DISK_ID)
    for version in VERSIONS:
        store.add(version)
    commit(store, META, [], [])
    assert len(run_startup_check(store)) == 5
    with pytest.raises(FatalError, match="out of order"):
        run_startup_check(_CyclicStore(disk, DISK_ID))


@pytest.mark.parametrize("name", ["records", "versions"])
def test_corrupt_schema_is_a_storage_fault(tmp_path: Path, name: str) -> None:
    """After this bit flip, `id` is no longer an alias of the rowid and reads as NULL."""
    corrupt_schema = "UPDATE sqlite_master SET sql = replace(sql, 'PRIMARY', 'PRIMERY')"

    def read() -> None:
        store = open_corrupt_store(tmp_path, f"{corrupt_schema} WHERE name = '{name}'")
        try:
            store.records()
            run_startup_check(store)
        finally:
            store.close()

    with pytest.raises(FatalError) as caught:
        read()
    assert caught.value.exit_code is ExitCode.STORAGE_FAULT
