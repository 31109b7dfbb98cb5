"""One contract for both state stores: SQLite's, and the one in memory for the simulator."""

import sqlite3
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any
from zlib import crc32

import msgpack
import pytest
from msgspec.structs import replace

from dkv.errors import ExitCode, FatalError
from dkv.kv.key_index import unpack_latest
from dkv.kv.keys import Keys
from dkv.kv.steps import STEP_US, run_to_completion
from dkv.kv.store import Meta, Store
from dkv.kv.version import Version, id_at, pack_versions, unpack_versions
from dkv_actors.state_machine.state_check import check_store
from dkv_actors.storage.chunks import chunk_checksum
from dkv_actors.storage.state_db import FORMAT, SqliteStateStore
from tests.support.stores import MemoryStateStore, SimDisk

Open = Callable[[], Store]
DISK = 7


def version(
    revision: int, key: bytes, value: bytes | None = b"v", sub: int = 0, previous: int = 0
) -> Version:
    """A version of sub 0. `previous` is the revision of the key's version before it."""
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
    version(1, b"a"),
    version(2, b"b"),
    version(3, b"a", b"again", previous=1),
    version(4, b"c", sub=0),
    version(4, b"d", sub=1),
    version(5, b"b", None, previous=2),
    version(6, b"\xff\xff", b""),
)
ROW_SUM = sum(v.id for v in VERSIONS)


def commit(table: Store, *what: Any) -> None:
    """Commit, and wait until it has ended."""
    table.commit(*what)
    assert table.poll_commit(wait=True)


def scanned(table: Store) -> list[Version]:
    found: list[Version] = []
    while slice_ := table.scan(found[-1].id if found else -1):
        found += slice_
    return found


def loaded(table: Store) -> Store:
    """Read the table through once, as after every start."""
    row = -1
    while slice_ := table.load(row):
        row = slice_[-1].id
    return table


def whole(table: Store) -> dict[bytes, int]:
    """The key index that a startup check builds. It fails unless the check finds all in order."""
    keys = Keys()
    run_to_completion(check_store(table, keys))
    index = dict(keys.index.items())
    assert sorted([*keys.live.iter_from(b""), *keys.deleted.iter_from(b"")]) == sorted(index)
    return index


@pytest.fixture(params=["memory", "sqlite"])
def crash(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Open]:
    """Opens the table anew, as a power cut would leave it."""
    disk = SimDisk()
    opened: list[SqliteStateStore] = []

    def memory() -> Store:
        disk.lose_unsynced()
        return MemoryStateStore(disk, DISK)

    def sqlite() -> Store:
        for table in opened:
            table.close(orderly=False)
        opened[:] = [SqliteStateStore(tmp_path / "state.db", DISK)]
        return opened[0]

    yield lambda: loaded(memory() if request.param == "memory" else sqlite())
    for table in opened:
        table.close(orderly=False)


@pytest.fixture
def table(crash: Open) -> Store:
    """A table that holds VERSIONS, not committed yet."""
    found = crash()
    for each in VERSIONS:
        found.add(each)
    return found


META = Meta(
    DISK,
    9,
    2,
    b"12345678",
    6,
    id_sum=ROW_SUM,
    state_hash=2**64 - 1,
    last_session_id=3,
    record_sum=2**64 - 1,
)


def test_a_new_table_is_empty_and_belongs_to_its_disk(crash: Open) -> None:
    table = crash()
    assert table.meta() == Meta(DISK)
    assert list(table.records()) == []
    assert table.scan(-1) == []


def test_added_versions_are_readable_before_they_are_committed(table: Store) -> None:
    for each in VERSIONS:
        assert table.version(each.id) == each


def test_committed_versions_survive_together_with_their_meta(table: Store, crash: Open) -> None:
    commit(table, META, [(1, b"one"), (2, b"two")], [])
    table.add(version(7, b"a", b"lost", previous=3))
    table.add(version(8, b"lost"))
    again = crash()
    assert again.meta() == META
    assert scanned(again) == list(VERSIONS)
    assert list(again.records()) == [(1, b"one"), (2, b"two")]


def test_uncommitted_versions_are_gone_after_a_crash_and_can_be_added_again(
    table: Store, crash: Open
) -> None:
    assert len(scanned(table)) == len(VERSIONS)  # reading does not commit
    again = crash()
    assert again.meta() == Meta(DISK)
    assert scanned(again) == []
    for each in VERSIONS:
        again.add(each)
    assert scanned(again) == list(VERSIONS)


@pytest.mark.parametrize("size", [0, 1, 250, 1_000, 1_990, 2_000, 3_970, 4_000, 9_000])
def test_versions_of_any_size_come_back_from_chunks_in_order(crash: Open, size: int) -> None:
    table = crash()
    versions = [version(n, b"k%d" % n, bytes([n % 256]) * (size + n % 40)) for n in range(1, 300)]
    for number, each in enumerate(versions):
        table.add(each)
        if number % 90 == 7:
            commit(table, META, [], [])
    commit(table, META, [], [])
    again = crash()
    assert scanned(again) == versions
    for each in reversed(versions):
        assert again.version(id_at(each.revision, 0)) == each


@pytest.mark.parametrize("size", [0, 32, 1_000])
@pytest.mark.parametrize("are_equal", [False, True])
def test_a_step_of_the_startup_check_is_short_however_well_versions_pack(
    crash: Open, size: int, are_equal: bool
) -> None:
    """A chunk keeps equal values once, so its bytes do not say how much work it is."""
    table = crash()
    value = bytes(size)
    for n in range(1, 5_000):
        table.add(version(n, b"%d" % n, value if are_equal else n.to_bytes(2) + value))
    commit(table, META, [], [])
    assert 0 < len(crash().load(-1)) <= STEP_US


def test_sessions_change_and_end_with_a_commit(table: Store, crash: Open) -> None:
    commit(table, META, [(1, b"one"), (2, b"two")], [])
    commit(table, META, [(2, b"second"), (3, b"three")], [1, 99])
    assert list(crash().records()) == [(2, b"second"), (3, b"three")]


def test_a_diverged_replica_records_that_and_drops_uncommitted_versions(
    table: Store, crash: Open
) -> None:
    commit(table, META, [], [])
    table.add(version(7, b"wrong"))
    table.mark_diverged(META._replace(diverged=True))
    again = crash()
    assert again.meta() == META._replace(diverged=True)
    assert scanned(again) == list(VERSIONS)


def test_the_startup_check_fills_the_key_index(table: Store) -> None:
    commit(table, META, [], [])
    assert {key: unpack_latest(head) for key, head in whole(table).items()} == {
        b"a": (id_at(3, 0), 3, 1),
        b"b": (id_at(5, 0), 0, 0),
        b"c": (id_at(4, 0), 4, 1),
        b"d": (id_at(4, 1), 4, 1),
        b"\xff\xff": (id_at(6, 0), 6, 1),
    }


def test_a_version_that_is_missing_is_a_storage_fault(table: Store) -> None:
    for row in (0, id_at(3, 1), id_at(50, 0)):  # before, between and after the existing rows
        with pytest.raises(FatalError) as caught:
            table.version(row)
        assert caught.value.exit_code is ExitCode.STORAGE_FAULT


def test_what_a_commit_writes_is_readable_all_the_time(table: Store, crash: Open) -> None:
    """The commit may go on, or may have ended, but nobody has called `settle` yet."""
    table.commit(META, [], [])
    later = version(7, b"e")
    table.add(later)
    for _ in range(100):
        assert table.version(id_at(3, 0)) == VERSIONS[2]
        assert scanned(table) == [*VERSIONS, later]
    assert table.poll_commit(wait=True)
    assert scanned(table) == [*VERSIONS, later]
    assert scanned(crash()) == list(VERSIONS)


def test_closing_drops_uncommitted_versions(table: Store, crash: Open) -> None:
    commit(table, META, [], [])
    table.add(version(7, b"e"))
    table.close()
    assert scanned(crash()) == list(VERSIONS)


# -- damage (SQLite's own) -----------------------------------------------------------------------
# With such values each version has a chunk of its own.
CHUNKS = (*(replace(v, value=None if v.value is None else bytes(9_000)) for v in VERSIONS),)
_NOT_NULL = "UPDATE sqlite_master SET sql = replace(sql, 'NOT NULL', '')"


def damaged(
    path: Path, *statements: str, versions: Sequence[Version] = VERSIONS
) -> SqliteStateStore:
    """A table whose content was changed by these statements, as flipped bits would."""
    table = SqliteStateStore(path / "state.db", DISK)
    for each in versions:
        table.add(each)
    row_sum = sum(v.id for v in versions)
    commit(table, META._replace(id_sum=row_sum), [(1, b"one")], [])
    table.close()
    for statement in statements:
        _alter(path, statement)
    return SqliteStateStore(path / "state.db", DISK)


def _alter(path: Path, statement: str) -> None:
    connection = sqlite3.connect(path / "state.db")
    connection.execute("PRAGMA writable_schema = ON")
    connection.execute(statement)
    connection.commit()
    connection.close()


@pytest.mark.parametrize(
    "change",
    [
        "body = x'00'",
        "body = NULL",
        "body = substr(body, 2)",
        "body = CAST(substr(body, 1, 20) || x'ff' || substr(body, 22) AS BLOB)",
        "body = (SELECT body FROM chunks WHERE id = 4096)",  # the content of another row
        "chk = chk + 1",
        "chk = 0.5",
        "body = 'x'",  # other types, as after a flipped bit in a row's header
        "chk = 'x'",
    ],
)
def test_a_damaged_chunk_is_found_at_start(tmp_path: Path, change: str) -> None:
    update = f"UPDATE chunks SET {change} WHERE id = {id_at(3, 0)}"
    table = damaged(tmp_path, _NOT_NULL, update, versions=CHUNKS)
    with pytest.raises(FatalError, match="is damaged") as caught:
        whole(table)
    assert caught.value.exit_code is ExitCode.STORAGE_FAULT
    table.close()


@pytest.mark.parametrize(
    "statement",
    [
        "UPDATE chunks SET body = NULL WHERE id = 12288",
        "UPDATE chunks SET body = substr(body, 2) WHERE id = 12288",
        "UPDATE chunks SET body = 'x' WHERE id = 12288",
        "DELETE FROM chunks WHERE id = 12288",  # a page that hides rows
        "UPDATE chunks SET id = 12289 WHERE id = 12288",
    ],
)
def test_a_chunk_that_is_damaged_or_hidden_later_is_found_when_it_is_read(
    tmp_path: Path, statement: str
) -> None:
    table = damaged(tmp_path, _NOT_NULL, versions=CHUNKS)
    loaded(table)
    assert scanned(table) == list(CHUNKS)
    table._db.execute(statement)
    for read in (lambda: table.version(id_at(3, 0)), lambda: scanned(table)):
        with pytest.raises(FatalError, match="is damaged") as caught:
            read()
        assert caught.value.exit_code is ExitCode.STORAGE_FAULT
    assert table.version(id_at(4, 0)) == CHUNKS[3]
    table.close()


def test_an_outdated_chunk_is_found_when_it_is_read(tmp_path: Path) -> None:
    """The disk lost a write: the old chunk fits the checksum next to it."""
    table = damaged(tmp_path)
    loaded(table)
    select = "SELECT id, body, chk FROM chunks"
    (before,) = table._db.execute(select).fetchall()
    table.drop([id_at(1, 0)])
    commit(table, META, [], [])
    table._db.execute("REPLACE INTO chunks VALUES (?, ?, ?)", before)
    with pytest.raises(FatalError, match="is damaged"):
        scanned(table)
    table.close()


@pytest.mark.parametrize(
    ("statement", "words"),
    [
        ("DELETE FROM chunks WHERE id = 12288", "some are missing"),
        ("DELETE FROM chunks WHERE id = 24576", "some are missing"),
        ("DELETE FROM chunks WHERE id = 4096", "does not follow"),
        ("UPDATE chunks SET id = 1 WHERE id = 24576", "is damaged"),
    ],
)
def test_hidden_and_moved_chunks_are_found_by_the_startup_check(
    tmp_path: Path, statement: str, words: str
) -> None:
    table = damaged(tmp_path, statement, versions=CHUNKS)
    with pytest.raises(FatalError, match=words) as caught:
        whole(table)
    assert caught.value.exit_code is ExitCode.STORAGE_FAULT
    table.close()


def test_an_outdated_chunk_is_found_at_start(tmp_path: Path) -> None:
    """The disk lost a write: the chunk fits its checksum, but lacks its last versions."""
    table = damaged(tmp_path)
    (body,) = (packed[0] for packed in table._db.execute("SELECT body FROM chunks").fetchall())
    fewer = pack_versions(unpack_versions(body)[:-1])
    first = id_at(1, 0)
    table._db.execute("UPDATE chunks SET body = ?, chk = ?", (fewer, chunk_checksum(first, fewer)))
    with pytest.raises(FatalError, match="some are missing"):
        whole(table)
    table.close()


@pytest.mark.parametrize("number", [4, FORMAT + 1])
def test_a_file_of_another_format_is_left_alone(tmp_path: Path, number: int) -> None:
    packed = msgpack.packb((number, *Meta(DISK)))
    table = SqliteStateStore(tmp_path / "state.db", DISK)
    table._db.execute("UPDATE meta SET state = ?, chk = ?", (packed, crc32(packed)))
    table.close()
    with pytest.raises(FatalError, match=f"format {number}") as caught:
        SqliteStateStore(tmp_path / "state.db", DISK)
    assert caught.value.exit_code is ExitCode.NEWER_NEEDED


@pytest.mark.parametrize(
    "change", ["state = x'6f6f6f'", "state = 'one'", "chk = chk + 1", "id = 2"]
)
def test_a_damaged_session_is_a_storage_fault(tmp_path: Path, change: str) -> None:
    table = damaged(tmp_path, f"UPDATE sessions SET {change}")
    with pytest.raises(FatalError, match="session"):
        table.records()
    table.close()


@pytest.mark.parametrize(
    "statement",
    ["UPDATE meta SET chk = chk + 1", "UPDATE meta SET state = 7", "DELETE FROM meta"],
)
def test_a_damaged_meta_row_is_a_storage_fault(tmp_path: Path, statement: str) -> None:
    with pytest.raises(FatalError, match="meta"):
        damaged(tmp_path, statement)


class _Circle(MemoryStateStore):
    """A table whose rows lead in a circle, as in a damaged tree."""

    def load(self, after: int) -> list[Version]:
        return super().load(after if after < id_at(4, 0) else -1)


def test_a_startup_check_that_does_not_advance_ends_with_a_storage_fault() -> None:
    """The check must neither run for ever nor succeed."""
    disk = SimDisk()
    table = MemoryStateStore(disk, DISK)
    for each in VERSIONS:
        table.add(each)
    commit(table, META, [], [])
    assert len(whole(table)) == 5
    with pytest.raises(FatalError, match="out of order"):
        whole(_Circle(disk, DISK))


@pytest.mark.parametrize("name", ["sessions", "chunks"])
def test_a_schema_that_was_changed_by_a_bit_is_a_storage_fault(tmp_path: Path, name: str) -> None:
    """One flipped bit, and `id` is no longer an alias of the row's number: it is NULL."""
    misread = "UPDATE sqlite_master SET sql = replace(sql, 'PRIMARY', 'PRIMERY')"

    def read() -> None:
        table = damaged(tmp_path, f"{misread} WHERE name = '{name}'")
        try:
            (table.records(), whole(table))
        finally:
            table.close()

    with pytest.raises(FatalError) as caught:
        read()
    assert caught.value.exit_code is ExitCode.STORAGE_FAULT
