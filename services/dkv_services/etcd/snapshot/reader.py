"""Read an etcd snapshot as if it were a dkv backup.

The result depends on nothing but the file, because every member converts it separately and all
must arrive at the same state.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import sha256
from itertools import count
from typing import IO

import msgspec
from google.protobuf.message import DecodeError

from dkv._errors import Misconfigured
from dkv._ids import CLUSTER_ID_BYTES
from dkv._limits import MAX_LEASE_ID, MAX_LEASE_TTL_MS, MAX_SUB_REVISIONS, MIB, MIN_LEASE_TTL_MS
from dkv._packing import unpack
from dkv._protocol.results import BackupLease
from dkv._text.escaping import quote_key
from dkv_actors.core.kv.leases import NO_OWNER, is_short
from dkv_actors.core.kv.store import SUM_MASK
from dkv_actors.core.kv.version import Version, version_bytes
from dkv_actors.core.limits import MAX_LEASES, MAX_SHORT_LEASE_TTL_MS, RESERVED_LEASES
from dkv_services.backup.file_format import (
    FORMAT,
    BackupError,
    BackupHeader,
    parse_header,
)
from dkv_services.etcd.proto import etcd_pb2 as pb
from dkv_services.etcd.snapshot import layout
from dkv_services.etcd.snapshot.access_rules import check_saved_access, import_access, read_auth
from dkv_services.etcd.snapshot.bolt import BoltReader, CorruptDatabaseError
from dkv_services.etcd.snapshot.history import History
from dkv_services.formatting.text import format_count

_HASH_BYTES = 32
_SECTOR_BYTES = 512  # A database's size is a multiple of this, which reveals an appended hash.
_BATCH_BYTES = MIB // 4
_MAX_HEADER_BYTES = 16 * MIB
# etcd's log position means nothing to dkv, so the new log starts just after the genesis entry.
_DEFAULT_HEADER = BackupHeader(
    cluster_id=bytes(CLUSTER_ID_BYTES),
    applied_index=2,
    term=1,
    revision=1,
    compact_revision=0,
    id_sum=0,
    state_hash=0,
    session_count=0,
    timestamp_ms=0,
)


class SnapshotReader:
    """A `BackupSource` for etcd's format. The constructor and `versions` may raise `BackupError`.

    Args:
        file: A seekable stream, positioned at the start of the snapshot.
        name: How error messages refer to the file.
        skip_hash_check: Accept a file without a hash, such as etcd's member/snap/db.
    """

    def __init__(self, file: IO[bytes], name: str, skip_hash_check: bool = False) -> None:
        self._name = name
        self._new_lease_ids: dict[int, int] = {}
        self.warnings: list[str] = []
        start = file.tell()
        self.offset = file.seek(0, os.SEEK_END) - start
        with self._reporting_corruption():
            file.seek(start)
            self.digest = self._check_hash(file, skip_hash_check)
            file.seek(start)
            self._database = BoltReader(file, self.offset)
            self._check_buckets()
            saved = self._read_saved_header()
            self._history = History(self._database)
            self._check_history(saved)
            self.header = self._build_header(saved)

    def versions(self) -> Iterator[list[Version]]:
        """Yield the versions in non-empty batches."""
        batch: list[Version] = []
        size = 0
        with self._reporting_corruption():
            for version in self._history.versions(self._convert_lease_id):
                batch.append(version)
                size += version_bytes(version)
                if size >= _BATCH_BYTES:
                    yield batch
                    batch = []
                    size = 0
        if batch:
            yield batch

    @contextmanager
    def _reporting_corruption(self) -> Iterator[None]:
        try:
            yield
        except (CorruptDatabaseError, DecodeError, msgspec.DecodeError, UnicodeError) as error:
            # A library's message might quote a value.
            problem = error if isinstance(error, CorruptDatabaseError) else "a record is malformed"
            raise BackupError(
                f"{self._name} is not a valid etcd snapshot: {problem}; use another snapshot"
            ) from None

    def _check_hash(self, file: IO[bytes], skip_hash_check: bool) -> bytes:
        """Return the hash of the database, after comparing it with the stored hash, if any."""
        has_hash = self.offset % _SECTOR_BYTES == _HASH_BYTES
        if not (has_hash or skip_hash_check):
            raise BackupError(
                f"{self._name} has no hash, so it is truncated or was copied from etcd's data "
                "directory; use `etcdctl snapshot save`, or restore a copy of member/snap/db with "
                "`dkv restore --skip-hash-check`"
            )
        size = self.offset - _HASH_BYTES if has_hash else self.offset
        digest = sha256()
        for position in range(0, size, MIB):
            digest.update(file.read(min(MIB, size - position)))
        if not has_hash:
            self.warnings.append(
                "the file has no hash, so corrupt values cannot be detected. Unless etcd was shut "
                "down cleanly, the file may also lack the latest writes"
            )
        elif file.read(_HASH_BYTES) != digest.digest():
            raise CorruptDatabaseError("its SHA-256 hash does not match")
        return digest.digest()

    def _check_buckets(self) -> None:
        names = self._database.bucket_names
        if layout.KEYS not in names or layout.META not in names:
            raise CorruptDatabaseError("the database lacks etcd's buckets")
        for name in names:
            if name not in layout.BUCKETS:
                self.warnings.append(f"the unknown bucket {quote_key(name)} is not restored")
        alarms = self._database.items(layout.ALARMS)
        if any(pb.AlarmMember.FromString(alarm).alarm != pb.NOSPACE for alarm, _ in alarms):
            self.warnings.append("etcd had a CORRUPT alarm, which is not restored; check the data")

    def _read_saved_header(self) -> BackupHeader:
        packed = self._database.get(layout.DKV, layout.HEADER_KEY)
        if not packed:
            return _DEFAULT_HEADER
        if len(packed) > _MAX_HEADER_BYTES:
            raise CorruptDatabaseError("dkv's header is too large")
        stored_format = self._database.get(layout.DKV, layout.FORMAT_KEY)
        try:
            if stored_format != b"%d" % FORMAT:
                raise ValueError("unsupported format")
            header = parse_header(unpack(packed))
            check_saved_access(header.access)
        except ValueError, TypeError, LookupError, AttributeError, Misconfigured:
            raise CorruptDatabaseError(
                "dkv's header is malformed, or from another version"
            ) from None
        return header

    def _check_history(self, saved: BackupHeader) -> None:
        history = self._history
        if history.revision < saved.revision:
            raise CorruptDatabaseError(f"the revisions after {history.revision} are missing")
        if history.missing_revision > max(history.compacted, saved.revision):
            self.warnings.append(
                f"revision {history.missing_revision} is missing although it was not compacted; "
                "the database may be damaged, so check the data"
            )
        if history.oversized_revision:
            self.warnings.append(
                f"history before revision {history.compacted} is not restored, because revision "
                f"{history.oversized_revision} changed more than {MAX_SUB_REVISIONS} keys"
            )

    def _build_header(self, saved: BackupHeader) -> BackupHeader:
        header = _DEFAULT_HEADER._replace(
            revision=self._history.revision,
            compact_revision=self._history.compacted,
            leases=self._read_leases(saved),
            gaps=saved.gaps,
        )
        # dkv leaves the member list empty, and etcd fills it when it restores the file.
        is_from_etcd = saved is _DEFAULT_HEADER or any(self._database.items(layout.MEMBERS))
        if is_from_etcd:
            access = import_access(read_auth(self._database), saved.access, self.warnings)
            return header._replace(access=access)
        if self._history.id_sum & SUM_MASK != saved.id_sum:
            raise CorruptDatabaseError("some key versions are missing")
        # As in dkv's own format, leases without keys expire. A client may have acquired a lock with
        # such a lease after the snapshot, and must find out that the lock is gone.
        if (unused_count := len(header.leases) - len(saved.leases)) > 0:
            self.warnings.append(f"{format_count(unused_count, 'lease')} without keys will expire")
        return header._replace(
            cluster_id=saved.cluster_id,
            timestamp_ms=saved.timestamp_ms,
            leases=saved.leases,
            access=saved.access,
            floors=saved.floors if header.compact_revision == saved.compact_revision else b"",
        )

    def _read_leases(self, saved: BackupHeader) -> tuple[BackupLease, ...]:
        ttls_ms: dict[int, int] = {}
        for key, value in self._database.items(layout.LEASES):
            lease = pb.StoredLease.FromString(value)
            if not lease.ID or key != lease.ID.to_bytes(8, signed=True):
                raise CorruptDatabaseError("a lease has an invalid id")
            if len(ttls_ms) == MAX_LEASES:
                raise BackupError(
                    f"{self._name} contains more than {MAX_LEASES} leases, which is dkv's limit; "
                    "revoke some in etcd, and save a new snapshot"
                )
            ttls_ms[lease.ID] = min(max(lease.TTL * 1_000, MIN_LEASE_TTL_MS), MAX_LEASE_TTL_MS)
        # A restore must leave the reserve to locks, as grants do.
        if sum(not is_short(ttl_ms) for ttl_ms in ttls_ms.values()) > MAX_LEASES - RESERVED_LEASES:
            raise BackupError(
                f"{self._name} contains more than {MAX_LEASES - RESERVED_LEASES} leases with a TTL "
                f"above {MAX_SHORT_LEASE_TTL_MS // 1_000} s, which is dkv's limit; revoke some in "
                "etcd, and save a new snapshot"
            )
        unused_ids = (lease_id for lease_id in count(MAX_LEASE_ID, -1) if lease_id not in ttls_ms)
        for lease_id in ttls_ms:
            if lease_id < 0:
                self._new_lease_ids[lease_id] = next(unused_ids)
                self.warnings.append(
                    f"lease {lease_id:x} becomes {self._new_lease_ids[lease_id]:x}, because ids "
                    "must be positive; its keys expire unless the new id is renewed"
                )
        # etcd's leases have no owner, but those that were granted in dkv get theirs back.
        owners = {record.lease: record.owner for record in saved.leases}
        return tuple(
            BackupLease(self._convert_lease_id(lease_id), ttl_ms, owners.get(lease_id, NO_OWNER))
            for lease_id, ttl_ms in ttls_ms.items()
        )

    def _convert_lease_id(self, lease_id: int) -> int:
        return lease_id if lease_id >= 0 else self._new_lease_ids.get(lease_id, 0)
