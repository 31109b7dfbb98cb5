"""Convert a dkv backup to the database of an etcd snapshot."""

from collections.abc import Iterable, Sequence

from msgspec.msgpack import encode

from dkv._limits import MAX_SUB_REVISIONS
from dkv._protocol.results import BackupLease
from dkv_actors.core.kv.store import SUM_MASK
from dkv_actors.core.kv.version import Version
from dkv_services.backup.file_format import FORMAT, BackupError, BackupHeader
from dkv_services.etcd.proto import etcd_pb2 as pb
from dkv_services.etcd.snapshot import layout
from dkv_services.etcd.snapshot.access_rules import EtcdAuth, write_auth
from dkv_services.etcd.snapshot.bolt import BoltWriter


class SnapshotWriter(BoltWriter):
    """Builds the database from batches of leases and versions. The caller appends the hash.

    Args:
        header: The backup's header.
        auth: The users and roles for etcd.
    """

    def __init__(self, header: BackupHeader, auth: EtcdAuth) -> None:
        super().__init__()
        self._header = header
        self._last_revision = 1  # The revision of an empty etcd.
        self._id_sum = 0
        for name in layout.BUCKETS:
            self.bucket(name)
        self.bucket(layout.DKV).add(layout.FORMAT_KEY, b"%d" % FORMAT)
        self.bucket(layout.DKV).add(layout.HEADER_KEY, header.pack())
        if header.compact_revision:
            for key in layout.COMPACTION_KEYS:
                self.bucket(layout.META).add(key, layout.pack_revision(header.compact_revision))
        write_auth(self, auth)

    def add_leases(self, leases: Iterable[BackupLease]) -> None:
        """Add the next leases, in ascending order. TTLs are rounded up to whole seconds."""
        for lease in leases:
            stored = pb.StoredLease(ID=lease.lease, TTL=(lease.ttl_ms + 999) // 1_000)
            self.bucket(layout.LEASES).add(lease.lease.to_bytes(8), stored.SerializeToString())

    def add_versions(self, versions: Sequence[Version]) -> None:
        """Add the next versions, in ascending order: at least one, and at most a few thousand."""
        keys = self.bucket(layout.KEYS)
        for version in versions:
            keys.add(*_to_row(version))
            self._id_sum += version.id
        self._last_revision = versions[-1].revision
        details = encode([_to_details(version) for version in versions])
        self.bucket(layout.DKV_VERSIONS).add(versions[0].id.to_bytes(8), details)

    def finish(self) -> bytes:
        """Complete the database; see `BoltWriter.finish`.

        Raises:
            BackupError: The versions do not match the checksum in the header.
        """
        if self._id_sum & SUM_MASK != self._header.id_sum:
            raise BackupError(
                "the node's keys do not match its checksum; run `dkvctl check hash`, and save the "
                "snapshot from a healthy node"
            )
        # etcd takes its revision from the last row, but a restore raises dkv's revision without
        # writing one. A tombstone for the empty key fills in, since no read or watch can see it.
        if self._last_revision < self._header.revision:
            key = layout.pack_revision(self._header.revision) + layout.TOMBSTONE_SUFFIX
            self.bucket(layout.KEYS).add(key, b"")
        return super().finish()


def _to_row(version: Version) -> tuple[bytes, bytes]:
    revision, sub_revision = divmod(version.id, MAX_SUB_REVISIONS)
    key = layout.pack_revision(revision, sub_revision)
    if version.value is None:
        return key + layout.TOMBSTONE_SUFFIX, pb.KeyValue(key=version.key).SerializeToString()
    item = pb.KeyValue(
        key=version.key,
        create_revision=version.create_revision,
        mod_revision=revision,
        version=version.version,
        value=version.value,
        lease=version.lease,
    )
    return key, item.SerializeToString()


def _to_details(version: Version) -> layout.VersionDetails:
    tombstone_lease = version.lease if version.value is None else 0
    return layout.VersionDetails(
        version.id, version.author, version.cluster_time_ms, version.timestamp_ms, tombstone_lease
    )
