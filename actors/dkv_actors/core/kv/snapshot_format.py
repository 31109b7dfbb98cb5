"""The format of the Raft snapshot that one member streams to another.

A snapshot is a logical copy, independent of the storage layout. It consists of all key versions in
id order, followed by the metadata and the records as of one log entry.
"""

from collections.abc import Sequence
from hashlib import blake2b

from dkv._packing import pack, unpack
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.store import Meta
from dkv_actors.core.messages.entries import CHECKSUM_BYTES


def pack_meta(state: State, configuration: bytes) -> bytes:
    """Serialize a state's metadata for a snapshot.

    Args:
        state: The sender's state.
        configuration: The serialized cluster membership as of the last applied entry.

    Returns:
        The metadata without `disk_id`. The receiver fills in its own.
    """
    meta = state.meta()._replace(
        disk_id=0, snapshot_index=state.applied_index, configuration=configuration
    )
    return pack(meta)


def unpack_meta(packed: bytes, disk_id: int) -> Meta:
    """Deserialize the output of `pack_meta`, and fill in the id of the receiver's data directory.

    Raises:
        ValueError: The data is not msgpack.
        TypeError: The data has the wrong shape.
    """
    return Meta(*unpack(packed, use_list=False))._replace(disk_id=disk_id)


def running_checksum(
    previous_checksum: bytes,
    version_id: int,
    packed_versions: bytes,
    records: Sequence[tuple[int, int, bytes]],
    packed_meta: bytes,
) -> bytes:
    """Extend a snapshot's checksum chain by one chunk.

    Args:
        previous_checksum: The running checksum of the preceding chunk.
        version_id: The id after which the chunk's versions start.
        packed_versions: The chunk's serialized versions, or empty.
        records: The kind, number and content of each record in the chunk.
        packed_meta: The chunk's serialized metadata, or empty.

    Returns:
        A checksum that covers this chunk and all earlier chunks.
    """
    digest = blake2b(previous_checksum, digest_size=CHECKSUM_BYTES, person=b"dkv snapshot")
    digest.update(pack((version_id, packed_meta, records)))
    digest.update(packed_versions)
    return digest.digest()
