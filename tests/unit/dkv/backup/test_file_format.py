"""A backup file: what was written comes back, and any damage is refused."""

import io
from collections.abc import Callable

import pytest
from msgspec import defstruct
from msgspec.structs import replace

from dkv.backup.file_format import (
    BackupError,
    BackupHeader,
    BackupReader,
    BackupSummary,
    pack_backup,
    parse_header,
    save_backup,
    verify_backup,
)
from dkv.kv.incarnation import Incarnation
from dkv.kv.reads.backup import backup_metadata
from dkv.kv.version import Version
from dkv.limits import ClusterLimits
from dkv.packing import pack, unpack
from tests.support.replica import Replica

CLUSTER = bytes(range(16))


def replica() -> Replica:
    """Keys that were put, put again, deleted, and put after that.

    One value is not text, and two versions are in one revision.
    """
    made = Replica()
    made.state.incarnation = Incarnation(CLUSTER)
    made.tick = 70
    made.session()
    for key in (b"a", b"b", b"c", b"\xff"):
        made.put(key, b"of " + key)
    made.put(b"a", b"\xff\0")
    made.do("delete_range", start=b"b", end=b"d")
    made.tick = 71
    made.put(b"b", b"again")
    return made


def origin(made: Replica) -> BackupHeader:
    return parse_header(backup_metadata(made.state), wall=1_700_000_000_000)


def saved(parts: int = 3) -> bytes:
    """A small file with its versions in several records."""
    made = replica()
    versions = made.state.store.scan(0, through=2**62)
    size = -(-len(versions) // parts)
    groups = [versions[first : first + size] for first in range(0, len(versions), size)]
    return b"".join(pack_backup(origin(made), groups))


def read(data: bytes) -> BackupSummary:
    return verify_backup(BackupReader(io.BytesIO(data), "a.dkv"))


SAVED = saved()


def test_a_saved_backup_can_be_read() -> None:
    found = read(SAVED)
    made = replica()
    assert found.header == origin(made)
    assert (found.header.cluster, found.header.sessions) == (CLUSTER, 1)
    assert (found.header.index, found.header.revision) == (8, 7)
    assert (found.versions, found.keys, found.cluster_time_ms, found.size) == (8, 3, 71, len(SAVED))
    reader = BackupReader(io.BytesIO(SAVED), "a.dkv")
    versions = [v for part in reader.versions() for v in part]
    assert versions == made.state.store.scan(0, through=2**62)
    assert reader.digest == found.digest
    assert sum(v.id for v in versions) == found.header.row_sum == found.row_sum


def test_an_empty_store_is_saved_too() -> None:
    made = Replica()
    file = io.BytesIO()
    made.session()
    save_backup(file, origin(made), ())
    found = read(file.getvalue())
    assert (found.versions, found.keys, found.header.revision) == (0, 0, 0)


def test_every_flipped_bit_is_refused() -> None:
    """The error names the file and, except in the first line and at the end, the place."""
    for place in range(len(SAVED)):
        for bit in range(8):
            damaged = bytearray(SAVED)
            damaged[place] ^= 1 << bit
            with pytest.raises(BackupError, match=r"a\.dkv") as caught:
                read(bytes(damaged))
            assert place < 13 or "at byte " in str(caught.value), (place, str(caught.value))


def test_the_error_says_where_the_file_is_damaged() -> None:
    starts = [13]
    while starts[-1] < len(SAVED):
        size = int.from_bytes(SAVED[starts[-1] + 1 : starts[-1] + 5])
        starts.append(starts[-1] + 5 + size + 4)
    assert len(starts) == 6  # head, three of versions, end
    for start in starts[:-1]:
        damaged = bytearray(SAVED)
        damaged[start + 9] ^= 4
        with pytest.raises(BackupError, match=f"damaged in the record at byte {start}"):
            read(bytes(damaged))


def test_a_shortened_file_is_refused() -> None:
    for size in range(len(SAVED)):
        with pytest.raises(BackupError, match=r"cut short|not a dkv backup"):
            read(SAVED[:size])


@pytest.mark.parametrize("more", [b"\0", b"\n", SAVED])
def test_a_file_with_more_after_its_end_is_refused(more: bytes) -> None:
    with pytest.raises(BackupError, match=f"follows its end, at byte {len(SAVED)}"):
        read(SAVED + more)


@pytest.mark.parametrize("data", [b"", b"\n", b"dkv", bytes(500), b"SQLite format 3\0" * 9])
def test_a_file_that_is_no_backup_is_called_so(data: bytes) -> None:
    with pytest.raises(BackupError, match=r"a\.dkv is not a dkv backup"):
        read(data)


def test_a_malformed_record_of_grants_is_refused() -> None:
    for access in (b"\xc1", pack(7), pack({"names": [1]}), "text"):
        head = origin(replica())._replace(access=access)  # type: ignore[arg-type]
        with pytest.raises(BackupError, match="its head cannot be read"):
            read(b"".join(pack_backup(head, ())))


def test_a_newer_format_is_called_so() -> None:
    newer = SAVED.replace(b"dkv-backup 2\n", b"dkv-backup 5\n")
    with pytest.raises(BackupError, match=r"has format 5, and this version of dkv reads up to 4"):
        read(newer)


def records() -> list[bytes]:
    """The first line, then each record."""
    found = [SAVED[:13]]
    place = 13
    while place < len(SAVED):
        size = 9 + int.from_bytes(SAVED[place + 1 : place + 5])
        found.append(SAVED[place : place + size])
        place += size
    return found


@pytest.mark.parametrize(
    "change",
    [
        lambda r: [*r[:2], *r[3:]],
        lambda r: [*r[:3], *r[4:]],
        lambda r: [r[0], r[1], r[3], r[2], *r[4:]],
        lambda r: [*r[:3], r[2], *r[3:]],
        lambda r: [*r[:2], r[1], *r[2:]],
        lambda r: [r[0], *r[2:]],
    ],
)
def test_a_missing_moved_or_repeated_record_is_found(
    change: Callable[[list[bytes]], list[bytes]],
) -> None:
    with pytest.raises(BackupError):
        read(b"".join(change(records())))


def test_an_exchanged_head_is_found_by_the_state_hash() -> None:
    """All checksums of the head are right, and so are the versions."""
    start, head, _end = pack_backup(origin(replica())._replace(state_hash=1), ())
    with pytest.raises(BackupError, match="its hash does not match its content"):
        read(start + head + b"".join(records()[2:]))


def test_versions_that_do_not_belong_to_the_entry_are_refused() -> None:
    made = replica()
    pieces = pack_backup(origin(made), [made.state.store.scan(0, through=2**62)[:-1]])
    with pytest.raises(BackupError, match="not those that the store had at entry 8"):
        read(b"".join(pieces))


def forged(change: Callable[[list[Version]], list[Version]], head: dict[str, object]) -> bytes:
    """A file with right checksums and false content. (`row_sum` is made to fit.)"""
    made = replica()
    versions = change(made.state.store.scan(0, through=2**62))
    row_sum = sum(v.id for v in versions)
    return b"".join(pack_backup(origin(made)._replace(**{"row_sum": row_sum, **head}), [versions]))


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (lambda v: [v[1], v[0], *v[2:]], "out of order"),
        (lambda v: v[1:], "does not follow"),
        (
            lambda v: [*v[:3], replace(v[3], previous_id=4096), *v[4:]],
            "does not follow",
        ),
        (lambda v: [defstruct("OnlyId", ["id"])(each.id) for each in v], "cannot be read"),
        (lambda v: [*v, Version(2**50, *["x"] * 9)], "cannot be those of a store"),
        (lambda v: [*v, Version(2**50, [], *range(8))], "cannot be those of a store"),
    ],
)
def test_impossible_versions_are_refused_although_their_checksums_fit(
    change: Callable[[list[Version]], list[Version]], words: str
) -> None:
    with pytest.raises(BackupError, match=words):
        read(forged(change, {}))


def test_versions_beyond_its_revision_are_refused() -> None:
    with pytest.raises(BackupError, match="beyond its revision, 6"):
        read(forged(lambda v: v, {"revision": 6}))


@pytest.mark.parametrize(
    "head", [{"index": "x"}, {"cluster": 7}, {"limits": ClusterLimits(), "term": None}]
)
def test_an_impossible_head_is_refused(head: dict[str, object]) -> None:
    with pytest.raises(BackupError, match="its head cannot be read"):
        read(forged(lambda v: v, head))


def test_a_backup_with_leased_keys_is_refused_if_its_writer_did_not_know_leases() -> None:
    class OldOrigin(BackupHeader):
        def pack(self) -> bytes:
            return pack({k: v for k, v in unpack(super().pack()).items() if k != "leases"})

    made = replica()
    versions = [replace(v, lease=7) for v in made.state.store.scan(0)]
    assert save_backup(io.BytesIO(), origin(made), [versions]).orphans == (b"a", b"b", b"\xff")
    with pytest.raises(BackupError, match="it lacks the leases of its keys"):
        save_backup(io.BytesIO(), OldOrigin(*origin(made)), [versions])


def test_a_save_that_lacks_a_version_fails() -> None:
    made = replica()
    versions = made.state.store.scan(0, through=2**62)[:-1]
    with pytest.raises(BackupError, match="some are missing or changed"):
        save_backup(io.BytesIO(), origin(made), [versions])
