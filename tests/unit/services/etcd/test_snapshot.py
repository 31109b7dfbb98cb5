"""Converting to and from etcd's snapshot file, including files that are corrupt or hostile."""

import io
import struct
from collections.abc import Iterable
from hashlib import sha256
from pathlib import Path
from random import Random

import pytest
from msgspec.structs import replace

from dkv._limits import MAX_LEASE_ID, MAX_SUB_REVISIONS, MIB
from dkv._protocol.access import RangePermission, Revocation, User
from dkv._protocol.results import BackupLease
from dkv_actors.core.kv.access import Access, unpack_access
from dkv_actors.core.kv.version import Version, id_at
from dkv_services.backup.file_format import (
    BackupError,
    BackupHeader,
    BackupSummary,
    verify_backup,
)
from dkv_services.etcd.proto import etcd_pb2 as pb
from dkv_services.etcd.snapshot import layout
from dkv_services.etcd.snapshot.access_rules import (
    EtcdAuth,
    check_saved_access,
    export_access,
    import_access,
)
from dkv_services.etcd.snapshot.bolt import BoltReader, BoltWriter
from dkv_services.etcd.snapshot.detection import open_backup
from dkv_services.etcd.snapshot.writer import SnapshotWriter
from dkv_services.restore.member import restore_verified
from dkv_services.restore.source import Reporter, RestoreSource, open_verified
from tests.support.backup.sample_backup import SEED

PAGE = 4_096
BCRYPT = "$2a$10$" + "." * 53
ACCESS = Access(
    users=[
        User("web", ("@web",), BCRYPT, 1, "anna", 1),
        User("boss", ("admin",), "$argon2id$", 2, "anna", 2),
        User("revoked", ("admin",), BCRYPT, 3, "anna", 3),
        User("native", ("backup", "reader"), "", 4, "anna", 4),
    ],
    roles={"@web": (RangePermission(b"web/", b"web0", True, "anna", 5),)},
    revoked=(Revocation("revoked", 6, 2**40, b"", "anna", 6),),
)
VERSIONS = [
    Version(id_at(1, 0), b"a", b"", 1, 1, 8, "anna", 10, 1_000),
    Version(id_at(1, 1), b"b", b"value", 1, 1, 9, "anna", 10, 1_000),
    Version(id_at(2, 0), b"a", None, 0, 0, 8, "", 20, 2_000, id_at(1, 0)),
    Version(id_at(3, 0), b"a", b"again", 3, 1, 0, "ben", 30, 3_000, id_at(2, 0)),
]
HEADER = BackupHeader(
    cluster_id=b"c" * 16,
    applied_index=2,
    term=1,
    revision=10**9,
    compact_revision=1,
    id_sum=sum(version.id for version in VERSIONS),
    state_hash=0,
    session_count=0,
    timestamp_ms=5,
    leases=(BackupLease(9, 2_500, "anna"),),
    access=ACCESS.pack(),
)


def finish(writer: BoltWriter) -> bytearray:
    meta_pages = writer.finish()
    return bytearray(meta_pages + writer.take_output()[len(meta_pages) :])


def with_hash(database: bytearray) -> bytes:
    return bytes(database) + sha256(database).digest()


def verify(database: bytearray) -> BackupSummary:
    return verify_backup(open_backup(io.BytesIO(with_hash(database)), "f"))


def dkv_database(*, has_run_in_etcd: bool = False) -> bytearray:
    writer = SnapshotWriter(HEADER, export_access(ACCESS, True, []))
    writer.add_leases([*HEADER.leases, BackupLease(10, 5_000, "ben")])
    writer.add_versions(VERSIONS)
    if has_run_in_etcd:
        writer.bucket(layout.MEMBERS).add(b"8e9e05c52164694d", b"{}")
    return finish(writer)


def put(
    revision: int, key: bytes, size: int = 0, sub: int = 0, version: int = 1, lease: int = 0
) -> tuple[bytes, bytes]:
    item = pb.KeyValue(key=key, value=bytes(size), version=version, lease=lease)
    item.create_revision = revision
    item.mod_revision = revision
    return layout.pack_revision(revision, sub), item.SerializeToString()


def etcd_writer(rows: Iterable[tuple[bytes, bytes]]) -> BoltWriter:
    writer = BoltWriter()
    writer.bucket(layout.META)
    for row in rows:
        writer.bucket(layout.KEYS).add(*row)
    return writer


def tree_database() -> bytearray:
    """Return a database with leaves at pages 2 and 11, and their branch at page 12."""
    return finish(etcd_writer([put(2, b"a", 8 * PAGE), put(3, b"b"), put(4, b"c")]))


def test_dkv_gets_back_what_it_saved() -> None:
    reader = open_backup(io.BytesIO(with_hash(dkv_database())), "f")
    assert list(reader.versions()) == [VERSIONS]
    assert reader.header == HEADER._replace(id_sum=0)
    assert reader.warnings == ["1 lease without keys will expire"]


def test_a_stay_in_etcd_keeps_rules_and_lease_owners() -> None:
    header = verify(dkv_database(has_run_in_etcd=True)).header
    assert header.access == ACCESS.replace(auth_enabled=True).pack()
    assert header.leases == (BackupLease(9, 3_000, "anna"), BackupLease(10, 5_000, ""))


@pytest.mark.parametrize("leaves", [1, 101, 102, 103])
def test_trees_of_any_height_keep_their_records(leaves: int) -> None:
    rows = [(number.to_bytes(2), bytes(8 * PAGE)) for number in range(leaves)]
    database = finish(etcd_writer(rows))
    assert list(BoltReader(io.BytesIO(database), len(database)).items(layout.KEYS)) == rows


def test_what_is_changed_is_named() -> None:
    writer = etcd_writer([put(2, b"a", lease=-5), put(4, b"b", 2 * MIB)])
    lease = pb.StoredLease(ID=-5, TTL=60)
    writer.bucket(layout.LEASES).add(lease.ID.to_bytes(8, signed=True), lease.SerializeToString())
    writer.bucket(b"future")
    summary = verify(finish(writer))
    topics = ("future", "revision 3 is missing", "lease -5")
    assert all(topic in text for topic, text in zip(topics, summary.warnings, strict=True))
    assert summary.header.leases == (BackupLease(MAX_LEASE_ID, 60_000, ""),)
    assert summary.largest_value_bytes == 2 * MIB
    assert not summary.orphans


def test_a_put_at_the_end_of_an_oversized_revision_keeps_its_revision() -> None:
    database = finish(etcd_writer([put(2, b"a", sub=MAX_SUB_REVISIONS), put(3, b"b")]))
    reader = open_backup(io.BytesIO(with_hash(database)), "f")
    assert [version.revision for version in next(reader.versions())] == [2, 3]
    assert reader.header.compact_revision == 3
    assert "history before revision 3 is not restored" in reader.warnings[0]


def test_export_withholds_what_etcd_cannot_restrict() -> None:
    warnings: list[str] = []
    auth = export_access(ACCESS, True, warnings)
    assert auth.is_enabled
    assert [(user.name, user.password, list(user.roles)) for user in auth.users] == [
        (b"boss", b"", ["root"]),
        (b"native", b"", ["reader"]),
        (b"revoked", b"", []),
        (b"web", BCRYPT.encode(), ["@web"]),
    ]
    assert [text.split(": ")[1] for text in warnings] == [
        "boss, revoked",
        "revoked",
        "revoked",
        "native",
    ]


def test_access_that_was_removed_in_etcd_does_not_come_back() -> None:
    auth = export_access(ACCESS, True, [])._replace(users=[pb.StoredUser(name=b"web")])
    access = unpack_access(import_access(auth, ACCESS.pack(), []))
    assert list(access.users) == ["web"]
    assert (access.users["web"].roles, access.roles) == ((), {})
    assert access.revoked == ACCESS.revoked


def test_reserved_role_names_from_etcd_never_widen_access() -> None:
    auth = export_access(ACCESS, True, [])
    for name in (b"admin", b"writer"):
        auth.roles.append(pb.StoredRole(name=name, keyPermission=[pb.Permission(key=b"a")]))
    auth.users.append(pb.StoredUser(name=b"x", roles=["@web", "admin", "backup", "writer"]))
    warnings: list[str] = []
    access = unpack_access(import_access(auth, b"", warnings))
    assert {user.name: user.roles for user in access.users.values()} == {
        "boss": ("admin",),
        "native": ("reader",),
        "revoked": (),
        "web": ("@web",),
        "x": ("admin-custom", "writer-custom"),
    }
    assert sorted(access.roles) == ["@web", "admin-custom", "writer-custom"]
    assert len(warnings) == 3


def test_import_omits_and_names_what_dkv_cannot_express() -> None:
    permissions = [
        pb.Permission(permType=pb.Permission.WRITE, key=b"a"),
        pb.Permission(key=b"", range_end=b"\0"),
        pb.Permission(key=b"z", range_end=b"a"),
    ]
    users = [
        pb.StoredUser(name=b"a b", roles=["root"]),
        pb.StoredUser(name=b"slow", password=BCRYPT.replace("10", "31").encode(), roles=["r", "x"]),
    ]
    warnings: list[str] = []
    auth = EtcdAuth(True, users, [pb.StoredRole(name=b"r", keyPermission=permissions)])
    access = unpack_access(import_access(auth, b"", warnings))
    assert (access.roles, access.users["slow"].roles) == ({"r": ()}, ("r",))
    assert list(access.users) == ["slow"]
    assert not access.users["slow"].password
    assert len(warnings) == 5
    assert 'role r loses its write-only permission on "a"' in "\n".join(warnings)


def assert_rejected(directory: Path, content: bytes, message: str) -> None:
    file = directory / "snapshot.db"
    file.write_bytes(content)
    with (
        pytest.raises(BackupError, match=message),
        open_verified(RestoreSource(str(file)), directory, Reporter()) as backup,
    ):
        restore_verified(backup, directory / "data", "n1", SEED, Reporter())
    assert list(directory.iterdir()) == [file]


@pytest.mark.parametrize(
    ("offset", "field", "value", "message"),
    [
        pytest.param(12 * PAGE + 40, "<Q", 12, "referenced twice", id="cycle"),
        pytest.param(12 * PAGE + 40, "<Q", 2, "referenced twice", id="shared leaf"),
        pytest.param(2 * PAGE + 12, "<I", 9, "referenced twice", id="overlapping leaves"),
        pytest.param(12 * PAGE + 40, "<Q", 2**60, "out of range", id="missing child"),
        pytest.param(12 * PAGE + 10, "<H", 2**16 - 1, "invalid header", id="huge count"),
        pytest.param(11 * PAGE + 12, "<I", 2**32 - 1, "invalid header", id="huge node"),
        pytest.param(11 * PAGE + 28, "<I", 2**32 - 1, "invalid element", id="huge value"),
        pytest.param(11 * PAGE + 36, "<I", 16, "invalid element", id="shared value"),
    ],
)
def test_hostile_pages(tmp_path: Path, offset: int, field: str, value: int, message: str) -> None:
    database = tree_database()
    struct.pack_into(field, database, offset, value)
    assert_rejected(tmp_path, with_hash(database), message)


@pytest.mark.parametrize(
    ("rows", "message"),
    [
        ([put(3, b"a"), put(2, b"b")], "out of order"),
        ([put(2, b"a"), put(3, b"a")], "contradicts"),
        ([put(2, b"a", version=2)], "contradicts"),
        ([put(2, b"a", version=0)], "invalid record"),
        ([put(2**62, b"a")], "out of range"),
        ([put(2, b"a" * 5_000)], "longer than"),
    ],
)
def test_hostile_rows(tmp_path: Path, rows: list[tuple[bytes, bytes]], message: str) -> None:
    assert_rejected(tmp_path, with_hash(finish(etcd_writer(rows))), message)


def test_damaged_files(tmp_path: Path) -> None:
    database = tree_database()
    assert_rejected(tmp_path, bytes(database) + bytes(32), "does not match")
    assert_rejected(tmp_path, with_hash(database)[:-1], "no hash")
    assert_rejected(tmp_path, with_hash(database[:-PAGE]), "truncated")


@pytest.mark.parametrize("rounds", [100, pytest.param(10_000, marks=pytest.mark.nightly)])
def test_random_changes_are_accepted_or_reported(rounds: int) -> None:
    rng = Random(rounds)
    for original in (dkv_database(), dkv_database(has_run_in_etcd=True), tree_database()):
        used_offsets = [offset for offset, byte in enumerate(original) if byte]
        rejected = 0
        for _ in range(rounds):
            database = original.copy()
            for offset in rng.choices(used_offsets, k=rng.randint(1, 3)):
                database[offset + rng.randint(0, 3)] = rng.choice([0, 1, 255, rng.randrange(256)])
            try:
                verify(database)
            except BackupError:
                rejected += 1
        assert 0 < rejected < rounds


def test_saved_access_with_field_of_wrong_type_is_rejected() -> None:
    check_saved_access(ACCESS.pack())
    users = [replace(user, password=1) for user in ACCESS.users.values()]
    with pytest.raises(ValueError, match="Expected `str`"):
        check_saved_access(ACCESS.replace(users=users).pack())


@pytest.mark.parametrize(
    ("ttls_s", "problem"),
    [((61, 61, 60), ""), ((61, 61, 61), "2 leases with a TTL above 60 s"), ((2,) * 4, "3 leases")],
)
def test_restored_leases_keep_to_the_limit_and_leave_the_reserve(
    monkeypatch: pytest.MonkeyPatch, ttls_s: tuple[int, ...], problem: str
) -> None:
    monkeypatch.setattr("dkv_services.etcd.snapshot.reader.MAX_LEASES", 3)
    monkeypatch.setattr("dkv_services.etcd.snapshot.reader.RESERVED_LEASES", 1)
    writer = etcd_writer([put(2, b"a")])
    for lease, ttl_s in enumerate(ttls_s, 1):
        stored = pb.StoredLease(ID=lease, TTL=ttl_s)
        writer.bucket(layout.LEASES).add(lease.to_bytes(8), stored.SerializeToString())
    if problem:
        with pytest.raises(BackupError, match=f"more than {problem}"):
            verify(finish(writer))
    else:
        assert len(verify(finish(writer)).header.leases) == len(ttls_s)


def test_leases_do_not_keep_their_keys_in_etcds_format() -> None:
    saved = HEADER._replace(feature_level=7, keeping_leases=(9,))
    writer = SnapshotWriter(saved, export_access(ACCESS, True, []))
    writer.add_leases(saved.leases)
    writer.add_versions(VERSIONS)
    header = verify(finish(writer)).header
    assert (header.leases, header.keeping_leases) == (saved.leases, ())
