"""A history whose times, leases and division into objects a test dictates."""

from collections.abc import Iterable

from dkv._protocol.results import BackupLease
from dkv_actors.core.kv.reads.backup import access_rules_tag
from dkv_actors.core.kv.revision_gaps import Gap
from dkv_actors.core.kv.version import Version, id_at
from dkv_services.backup.catalog import BackupObject, Kind, tag_recipients
from dkv_services.backup.encryption import encrypting
from dkv_services.backup.file_format import BackupHeader, pack_backup
from dkv_services.backup.object_store import ObjectStore
from dkv_services.backup.segments import SegmentHeader, pack_segment


class ScriptedHistory:
    """Records writes, and uploads them on request. It starts with a base at revision 1.

    Histories with the same `first_key` have their first write in common, so they count as related.

    Attributes:
        versions: All versions so far.
        latest: The last version of each key. Removing a tombstone simulates its compaction.
        revision: The current revision.
        gaps: The revisions that restores have skipped.
    """

    def __init__(
        self,
        store: ObjectStore,
        cluster: bytes = b"\xaa" * 16,
        recipients: tuple[str, ...] = (),
        first_key: bytes = b"first",
    ) -> None:
        self._store = store
        self._cluster = cluster
        self._recipients = recipients
        self._index = 0
        self.versions: list[Version] = []
        self.latest: dict[bytes, Version] = {}
        self.revision = 0
        self.gaps: tuple[Gap, ...] = ()
        self.write(first_key)
        self._shipped = self.revision
        self.first_access = self.upload_access(b"")
        self.first_base = self.upload_base()

    def write(
        self, *keys: bytes, value: bytes | None = b"v", lease: int = 0, timestamp_ms: int = 0
    ) -> None:
        """Put or delete keys in one write by alice. Its default time is a second per revision."""
        self.revision += 1
        for version_id, key in enumerate(keys, id_at(self.revision, 0)):
            old = self.latest.get(key, Version(0, key, None, 0, 0, 0, "", 0, 0))
            self.latest[key] = Version(
                id=version_id,
                key=key,
                value=value,
                create_revision=0 if value is None else old.create_revision or self.revision,
                version=0 if value is None else old.version + 1,
                lease=lease,
                author="alice",
                cluster_time_ms=self.revision,
                timestamp_ms=timestamp_ms or self.revision * 1_000,
                previous_id=old.id,
            )
            self.versions.append(self.latest[key])

    def append_segment(self, writes: int = 2) -> BackupObject:
        """Make some writes, and upload them."""
        for _ in range(writes):
            self.write(b"k", value=b"%d" % self.revision)
        return self.upload_segment()

    def upload_segment(
        self, *leases: BackupLease, after: int = 0, compacted: int = 0
    ) -> BackupObject:
        """Upload the writes since the last segment, or since the revision `after`."""
        after = after or self._shipped
        self._shipped = self.revision
        versions = [version for version in self.versions if version.revision > after]
        times = [version.timestamp_ms for version in versions]
        item = self._describe(Kind.CHANGES)._replace(
            after=after, min_write_ms=min(times), max_write_ms=max(times)
        )
        header = SegmentHeader(item.name, compacted, leases)
        return self._upload(item, pack_segment(header, [versions]))

    def upload_access(self, access: bytes) -> BackupObject:
        """Change the serialized access rules, and upload them."""
        self._access = access
        item = self._describe(Kind.ACCESS)
        return self._upload(item, pack_segment(SegmentHeader(item.name, access=access)))

    def upload_base(self, *leases: BackupLease) -> BackupObject:
        """Upload a base snapshot of the current revision."""
        item = self._describe(Kind.SNAPSHOT)
        header = BackupHeader(
            cluster_id=self._cluster,
            applied_index=item.log_index,
            term=1,
            revision=self.revision,
            compact_revision=0,
            id_sum=sum(version.id for version in self.versions),
            state_hash=0,
            session_count=0,
            timestamp_ms=item.created_ms,
            leases=leases,
            access=self._access,
            gaps=self.gaps,
        )
        return self._upload(item, pack_backup(header, [self.versions]))

    def upload_gap(self) -> None:
        """Mark the writes since the last segment as lost."""
        self._upload(self._describe(Kind.GAP)._replace(after=self._shipped), ())
        self._shipped = self.revision

    def _describe(self, kind: Kind) -> BackupObject:
        self._index += 1
        return BackupObject(
            cluster=self._cluster,
            kind=kind,
            after=0,
            revision=self.revision,
            log_index=self._index,
            created_ms=self.versions[-1].timestamp_ms,
            last_write_ms=self.versions[-1].timestamp_ms,
            access_tag=access_rules_tag(self._access),
            recipients_tag=tag_recipients(self._recipients),
        )

    def _upload(self, item: BackupObject, chunks: Iterable[bytes]) -> BackupObject:
        with self._store.open_write(item.name) as file, encrypting(file, self._recipients) as plain:
            plain.write(b"".join(chunks))
        return item
