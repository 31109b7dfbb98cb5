"""The format in which a snapshot travels from one state machine to another.

A snapshot is logical. First come all versions in the order of their ids, then the state's
metadata at one entry, and the records at that entry.
"""

from hashlib import blake2b

from dkv.kv.state import State
from dkv.kv.store import Meta
from dkv.messages.entries import CHECKSUM_BYTES
from dkv.packing import pack, unpack

Sessions = tuple[tuple[int, bytes], ...]


def pack_meta(state: State, configuration: bytes) -> bytes:
    """Pack the state's metadata as it is now, without the disk id, which the receiver sets."""
    meta = state.meta()._replace(
        disk_id=0, snapshot_index=state.applied_index, configuration=configuration
    )
    return pack(meta)


def read_meta(packed: bytes, disk: int) -> Meta:
    """Read what `pack_meta` has packed, and set the disk id. Raises `ValueError` or `TypeError`."""
    return Meta(*unpack(packed, use_list=False))._replace(disk_id=disk)


def running_checksum(
    before: bytes, version_id: int, versions: bytes, sessions: Sessions, packed_meta: bytes
) -> bytes:
    """Return the checksum of all chunks up to and including this one. `before` is the checksum of
    the previous chunk; `versions` are packed."""
    digest = blake2b(before, digest_size=CHECKSUM_BYTES, person=b"dkv snapshot")
    digest.update(pack((version_id, packed_meta, sessions)))
    digest.update(versions)
    return digest.digest()
