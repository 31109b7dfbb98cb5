"""Convert the rows of etcd's `key` bucket to dkv's key versions.

Both stores keep one row per change, ordered by revision and sub-revision. But a dkv revision holds
at most `MAX_SUB_REVISIONS` changes, whereas etcd deletes any number of keys in one. The history up
to the last such oversized revision is therefore compacted during the conversion.
"""

from collections.abc import Callable, Iterator
from itertools import groupby, takewhile

from msgspec import Struct
from msgspec.msgpack import Decoder

from dkv._limits import MAX_KEY_BYTES, MAX_SUB_REVISIONS, MAX_VALUE_BYTES, MIB
from dkv._text.escaping import quote_key
from dkv_actors.core.kv.version import Version, id_at
from dkv_actors.core.limits import MAX_REVISION
from dkv_services.backup.file_format import BackupError
from dkv_services.etcd.proto import etcd_pb2 as pb
from dkv_services.etcd.snapshot import layout
from dkv_services.etcd.snapshot.bolt import BoltReader, CorruptDatabaseError
from dkv_services.etcd.snapshot.layout import VersionDetails

AUTHOR = "etcd"  # etcd records neither who made a change nor when.
# Stands for a predecessor that etcd has compacted. No version has this id, which is in revision 0.
_COMPACTED_ID = 1
_MAX_DETAILS_BYTES = 4 * MIB
_DETAILS_DECODER = Decoder(list[VersionDetails])


class _Row(Struct, gc=False):
    revision: int
    sub_revision: int
    is_tombstone: bool
    item: pb.KeyValue
    details: VersionDetails


class History:
    """The keys of a snapshot. The constructor scans them once.

    Attributes:
        revision: The store's revision.
        compacted: The oldest revision that can be read or watched after the conversion.
        oversized_revision: The last revision with too many changes, or 0.
        missing_revision: The last revision that has no row although a later one does, or 0.
        id_sum: The sum of the version ids of all rows.
    """

    def __init__(self, database: BoltReader) -> None:
        self._database = database
        self.oversized_revision = 0
        self.missing_revision = 0
        self.id_sum = 0
        revision = 1
        for key, value in database.items(layout.KEYS):
            previous_revision = revision
            revision, sub_revision, _ = layout.unpack_revision(key)
            if revision > previous_revision + 1:
                self.missing_revision = revision - 1
            if value:
                self.id_sum += id_at(revision, sub_revision)
            if sub_revision >= MAX_SUB_REVISIONS:
                self.oversized_revision = revision
        marks = [database.get(layout.META, key) for key in layout.COMPACTION_KEYS]
        self.compacted = max((layout.unpack_revision(mark)[0] for mark in marks if mark), default=0)
        # A compaction can remove the newest row, if that is a tombstone.
        self.revision = max(revision, self.compacted)
        if self.oversized_revision:
            # A watch may start at the compacted revision, so that revision must be complete.
            self.compacted = max(self.compacted, self.oversized_revision + 1)

    def versions(self, convert_lease_id: Callable[[int], int]) -> Iterator[Version]:
        """Yield the versions in order, each linked to the previous version of its key.

        Raises:
            CorruptDatabaseError: The rows contradict each other.
            BackupError: The keys exceed one of dkv's limits.
        """
        live_ids: dict[bytes, int] = {}
        tombstone_ids: dict[bytes, int] = {}
        for row in self._compacted_rows() if self.oversized_revision else self._rows():
            version_id = id_at(row.revision, row.sub_revision)
            key = row.item.key
            if len(key) > MAX_KEY_BYTES:
                raise BackupError(
                    f"key {quote_key(key)} is longer than {MAX_KEY_BYTES} bytes; delete it "
                    "in etcd, compact past the deletion, and save a new snapshot"
                )
            if len(row.item.value) > MAX_VALUE_BYTES:
                raise BackupError(
                    f"the value of key {quote_key(key)} is too large for dkv (limit "
                    f"{MAX_VALUE_BYTES} bytes); delete it in etcd, compact past the deletion, and "
                    "save a new snapshot"
                )
            previous_id = self._link(row, live_ids.pop(key, 0), tombstone_ids.pop(key, 0))
            (tombstone_ids if row.is_tombstone else live_ids)[key] = version_id
            yield _to_version(row, version_id, previous_id, convert_lease_id)

    def _link(self, row: _Row, live_id: int, tombstone_id: int) -> int:
        """Return a row's `previous_id`, given its key's latest version, which is live or not."""
        creates_key = not row.is_tombstone and row.item.version == 1
        if creates_key and not live_id:
            return tombstone_id
        if not creates_key and live_id:
            return live_id
        if not (creates_key or tombstone_id) and row.revision <= self.compacted:
            return _COMPACTED_ID
        raise CorruptDatabaseError(f"revision {row.revision} contradicts the history of its key")

    def _rows(self) -> Iterator[_Row]:
        """Join etcd's rows with the details that dkv has saved. Both are sorted by version id."""
        saved_details = self._details()
        saved = next(saved_details, None)
        cluster_time_ms = 0
        for key, value in self._database.items(layout.KEYS):
            revision, sub_revision, is_tombstone = layout.unpack_revision(key)
            if not value:  # The row only raises the revision, as with etcd's --bump-revision.
                continue
            version_id = id_at(revision, sub_revision)
            while saved and saved.id < version_id:
                saved = next(saved_details, None)
            if saved and saved.id == version_id:
                details = saved
                cluster_time_ms = saved.cluster_time_ms
            else:
                details = VersionDetails(version_id, AUTHOR, cluster_time_ms, 0, 0)
            row = _Row(revision, sub_revision, is_tombstone, pb.KeyValue.FromString(value), details)
            if not _is_valid(row):
                raise CorruptDatabaseError(f"revision {revision} contains an invalid record")
            yield row

    def _details(self) -> Iterator[VersionDetails]:
        for _first_id, packed in self._database.items(layout.DKV_VERSIONS):
            if len(packed) > _MAX_DETAILS_BYTES:
                raise CorruptDatabaseError("a list of authors is too large")
            yield from _DETAILS_DECODER.decode(packed)

    def _compacted_rows(self) -> Iterator[_Row]:
        """Like `_rows`, but up to the oversized revision, keep only what was live after it."""
        latest = {
            row.item.key: (row.revision, row.sub_revision)
            for row in takewhile(lambda row: row.revision <= self.oversized_revision, self._rows())
        }
        for revision, rows in groupby(self._rows(), lambda row: row.revision):
            if revision > self.oversized_revision:
                yield from rows
                continue
            live_rows = (
                row
                for row in rows
                if not row.is_tombstone and latest[row.item.key] == (row.revision, row.sub_revision)
            )
            for sub_revision, row in enumerate(live_rows):
                if sub_revision == MAX_SUB_REVISIONS:
                    raise BackupError(
                        f"revision {revision} wrote more than {MAX_SUB_REVISIONS} keys; write them "
                        "again in smaller transactions, compact etcd, and save a new snapshot"
                    )
                row.sub_revision = sub_revision
                yield row


def _is_valid(row: _Row) -> bool:
    item = row.item
    if not (item.key and row.revision):
        return False
    return row.is_tombstone or (
        0 < item.create_revision <= item.mod_revision == row.revision
        and 0 < item.version <= MAX_REVISION
    )


def _to_version(
    row: _Row, version_id: int, previous_id: int, convert_lease_id: Callable[[int], int]
) -> Version:
    item = row.item
    is_live = not row.is_tombstone
    return Version(
        id=version_id,
        key=item.key,
        value=item.value if is_live else None,
        create_revision=item.create_revision if is_live else 0,
        version=item.version if is_live else 0,
        lease=convert_lease_id(item.lease) if is_live else row.details.tombstone_lease,
        author=row.details.author,
        cluster_time_ms=row.details.cluster_time_ms,
        timestamp_ms=row.details.timestamp_ms,
        previous_id=previous_id,
    )
