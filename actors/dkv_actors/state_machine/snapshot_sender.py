"""Serves snapshot chunks to members that need entries which the log no longer contains.

Key versions are immutable and have the same order on every replica. The sender therefore does not
track the progress of a transfer: the receiver states its position in each request, and any replica
that is far enough ahead can serve the next chunk.

The rest of the state is mutable. It consists of metadata and of records, such as client sessions
and leases.

The mutable state is copied when the last versions are sent. If the records need several chunks, the
sender keeps that copy until they have all been sent. Requests identify the copy by its applied
index (`copy_index`).
"""

from collections.abc import Sequence
from dataclasses import dataclass

from dkv.kv.snapshot_format import pack_meta, running_checksum
from dkv.kv.state import State
from dkv.kv.store import RecordId
from dkv.kv.version import Version, pack_versions, version_bytes
from dkv.limits import MAX_SUB_REVISIONS, SECOND, take_within_size
from dkv.messages.messages import Chunk, ChunkRead, ReadChunk, SnapshotRecord

# A transfer counts as abandoned after this long without a request. On a slow link, one chunk can
# take many seconds.
TRANSFER_TIMEOUT_US = 60 * SECOND


@dataclass
class _StateCopy:
    """The metadata and the (id, content) pairs of all records, as of one log entry."""

    applied_index: int
    configuration: bytes
    purged_id: int
    packed_meta: bytes
    records: list[tuple[RecordId, bytes]]
    last_request_us: int

    def is_continued_by(self, request: ReadChunk) -> bool:
        is_same_copy = 0 < request.copy_index == self.applied_index
        return is_same_copy and request.configuration == self.configuration


class SnapshotSender:
    """Splits the state into chunks of about `chunk_bytes`."""

    def __init__(self, chunk_bytes: int) -> None:
        self._chunk_bytes = chunk_bytes
        self._copies_by_member: dict[str, _StateCopy] = {}

    def read_chunk(self, state: State, request: ReadChunk, now_us: int) -> ChunkRead | None:
        """Return the requested chunk, or None if this replica is behind. The member will retry."""
        copy = self._copies_by_member.get(request.member)
        if copy is not None and copy.is_continued_by(request):
            copy.last_request_us = now_us
            return self._read_records(request, copy, request.record_offset, versions=())
        # A version's id is its revision times MAX_SUB_REVISIONS, plus its sub-revision.
        if request.version_id // MAX_SUB_REVISIONS > state.revision:
            return None
        candidates = state.store.scan(request.version_id, self._chunk_bytes)
        versions = take_within_size(self._chunk_bytes, candidates, version_bytes)
        last_id = versions[-1].id if versions else request.version_id
        if len(versions) < len(candidates) or state.store.scan(last_id, 1):
            return _build_chunk(request, state.purged_id, versions, has_more=True)

        self._drop_abandoned_copies(now_us)
        packed_meta = pack_meta(state, request.configuration)
        records = state.records.packed()
        copy = _StateCopy(
            state.applied_index,
            request.configuration,
            state.purged_id,
            packed_meta,
            records,
            now_us,
        )
        # Records from different copies must not be mixed. If the member has received records from a
        # copy with another applied index, start again at the first record.
        offset = request.record_offset if request.copy_index == copy.applied_index else 0
        return self._read_records(request, copy, offset, versions)

    def _drop_abandoned_copies(self, now_us: int) -> None:
        for member, copy in list(self._copies_by_member.items()):
            if now_us - copy.last_request_us >= TRANSFER_TIMEOUT_US:
                del self._copies_by_member[member]

    def _read_records(
        self, request: ReadChunk, copy: _StateCopy, offset: int, versions: Sequence[Version]
    ) -> ChunkRead:
        """Build a chunk from the final versions and as many records as fit, but at least one."""
        size = sum(map(version_bytes, versions))
        records = []
        for record_id, packed in copy.records[offset:]:
            records.append(SnapshotRecord(*record_id, packed))
            size += len(packed)
            if size >= self._chunk_bytes:
                break
        has_more = offset + len(records) < len(copy.records)
        if has_more:
            self._copies_by_member[request.member] = copy
        else:
            self._copies_by_member.pop(request.member, None)
        return _build_chunk(
            request, copy.purged_id, versions, records, offset, copy.packed_meta, has_more=has_more
        )


def _build_chunk(
    request: ReadChunk,
    purged_id: int,
    versions: Sequence[Version],
    records: Sequence[SnapshotRecord] = (),
    record_offset: int = 0,
    packed_meta: bytes = b"",
    *,
    has_more: bool,
) -> ChunkRead:
    packed_versions = pack_versions(versions) if versions else b""
    checksum = running_checksum(
        request.checksum, request.version_id, packed_versions, records, packed_meta
    )
    chunk = Chunk(
        version_id=request.version_id,
        record_offset=record_offset,
        checksum=checksum,
        versions=packed_versions,
        records=tuple(records),
        meta=packed_meta,
        has_more=has_more,
        purged_id=purged_id,
    )
    return ChunkRead(member=request.member, configuration=request.configuration, chunk=chunk)
