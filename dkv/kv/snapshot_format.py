"""The format in which a snapshot travels from one state machine to another.

A snapshot is logical. First come all versions in the order of their rows, then the head (the
state's metadata at one entry) and the sessions at that entry.
"""

from hashlib import blake2b

from dkv.kv.state import State
from dkv.kv.store import Meta
from dkv.letters.entries import CHECK_BYTES
from dkv.packing import pack, unpack

Sessions = tuple[tuple[int, bytes], ...]


def pack_head(state: State, configuration: bytes) -> bytes:
    """Pack the state's metadata as it is now, without the disk id, which the receiver sets."""
    meta = state.meta()._replace(disk=0, installed=state.applied, configuration=configuration)
    return pack(meta)


def read_head(packed: bytes, disk: int) -> Meta:
    """Read what `pack_head` has packed, and set the disk id. Raises `ValueError` or `TypeError`."""
    return Meta(*unpack(packed, use_list=False))._replace(disk=disk)


def running_check(
    before: bytes, row: int, versions: bytes, sessions: Sessions, head: bytes
) -> bytes:
    """Return the checksum of all chunks up to and including this one. `before` is the checksum of
    the previous chunk; `versions` are packed."""
    digest = blake2b(before, digest_size=CHECK_BYTES, person=b"dkv snapshot")
    digest.update(pack((row, head, sessions)))
    digest.update(versions)
    return digest.digest()
