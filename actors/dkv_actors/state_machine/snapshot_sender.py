"""Reads the state in chunks, for members that need entries which the log no longer has.

Versions never change and have the same order on every replica. So the sender does not remember what
each member has: the member says it in each request, and any replica that has applied as much can
continue. What does change (metadata and sessions) is copied in the turn that sends the last
versions. If the sessions do not fit into one chunk, the copy is kept until they are sent.
"""

from typing import NamedTuple

from msgspec.structs import replace

from dkv.kv.snapshot_format import pack_meta, running_checksum
from dkv.kv.state import State
from dkv.kv.version import Version, pack_versions, version_bytes
from dkv.limits import MAX_SUB_REVISIONS, take_within_size
from dkv.messages.messages import Chunk, ChunkRead, ReadChunk, SessionRecord

TRANSFER_TIMEOUT_US = 5_000_000  # how long such a copy is held after the last request for it


class _Copy(NamedTuple):
    """Metadata and sessions as they were at entry `applied`, for one member."""

    applied: int
    packed_meta: bytes
    sessions: list[tuple[int, bytes]]
    asked_us: int


class SnapshotSender:
    def __init__(self, chunk_bytes: int) -> None:
        self._chunk_bytes = chunk_bytes
        self._copies: dict[str, _Copy] = {}  # by member

    def read_chunk(self, state: State, asked: ReadChunk, now_us: int) -> ChunkRead | None:
        """The next chunk; None if this replica cannot give one now. The member asks again."""
        copy = self._copies.get(asked.member)
        if asked.copy_index and copy is not None and copy.applied == asked.copy_index:
            return self._rest(asked, copy._replace(asked_us=now_us), ())
        if asked.version_id // MAX_SUB_REVISIONS > state.revision:
            return None  # the member has more than this replica
        found = state.store.scan(asked.version_id, self._chunk_bytes)
        versions = take_within_size(self._chunk_bytes, found, version_bytes)
        last = versions[-1].id if versions else asked.version_id
        if len(versions) < len(found) or state.store.scan(last, 1):
            return _chunk(asked, 0, versions, (), b"", more=True)
        self._copies = {
            n: c for n, c in self._copies.items() if now_us - c.asked_us < TRANSFER_TIMEOUT_US
        }
        packed_meta = pack_meta(state, asked.configuration)
        sessions = state.records.packed()
        copy = _Copy(state.applied_index, packed_meta, sessions, now_us)
        # Sessions that the member has are of use only if they are of the same entry.
        place = asked.session_offset if asked.copy_index == copy.applied else 0
        return self._rest(replace(asked, session_offset=place), copy, versions)

    def _rest(self, asked: ReadChunk, copy: _Copy, versions: tuple[Version, ...]) -> ChunkRead:
        """A chunk of the last versions, if any are left, and as many sessions as fit (at least
        one)."""
        room = self._chunk_bytes - sum(map(version_bytes, versions))
        end = asked.session_offset
        while end < len(copy.sessions) and (end == asked.session_offset or room > 0):
            room -= len(copy.sessions[end][1])
            end += 1
        if more := end < len(copy.sessions):
            self._copies[asked.member] = copy
        else:
            self._copies.pop(asked.member, None)
        sessions = tuple(copy.sessions[asked.session_offset : end])
        return _chunk(asked, asked.session_offset, versions, sessions, copy.packed_meta, more=more)


def _chunk(
    asked: ReadChunk,
    place: int,
    versions: tuple[Version, ...],
    sessions: tuple[tuple[int, bytes], ...],
    packed_meta: bytes,
    *,
    more: bool,
) -> ChunkRead:
    packed = pack_versions(versions) if versions else b""
    checksum = running_checksum(asked.checksum, asked.version_id, packed, sessions, packed_meta)
    records = tuple(SessionRecord(*record) for record in sessions)
    chunk = Chunk(asked.version_id, place, checksum, packed, records, packed_meta, more)
    return ChunkRead(asked.member, chunk)
