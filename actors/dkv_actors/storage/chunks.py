"""How versions are divided into chunks, the rows of state.db.

A chunk may have a page of the file to itself, and a read of one version unpacks its whole chunk. So
a chunk should have about a page of versions. One that has much less is *thin*, and the store merges
it with its neighbours. Only beside a large version does a thin chunk stay. Thus the pages in use
have less than twice the size of the versions (`version_bytes`, plus the names of their authors).
"""

from collections.abc import Iterable
from zlib import crc32

from dkv.kv.version import Version, pack_versions, version_bytes

UNDERFULL_BYTES = 3_000  # a smaller chunk is thin
_FULL_BYTES = 4_000  # a row of this size fits into a page
_AIM_BYTES = 3_850  # the same on average, if the sizes of the rows differ a little
_LARGE_BYTES = 8_192  # a larger version has a chunk of its own


def chunk_checksum(first: int, body: bytes) -> int:
    """The CRC-32 of a chunk: of its id (no version of it has a lower row) and its content."""
    return crc32(body, crc32(b"%d:" % first))


def chunk_bytes(versions: list[Version]) -> int:
    return sum(map(version_bytes, versions))


def is_large(versions: list[Version]) -> bool:
    """Whether this chunk is that of a large version."""
    return version_bytes(versions[0]) > _LARGE_BYTES


def split_into_chunks(
    versions: Iterable[Version], full_bytes: int = _FULL_BYTES
) -> list[list[Version]]:
    """Divide consecutive versions into chunks. A chunk rather exceeds a page than stays thin:
    SQLite fills the pages of a long row completely."""
    groups: list[list[Version]] = []
    thin_bytes = max(UNDERFULL_BYTES, full_bytes * UNDERFULL_BYTES // _FULL_BYTES)
    held = full_bytes  # by the last group
    for version in versions:
        size = version_bytes(version)
        if size > _LARGE_BYTES or (held >= thin_bytes and held + size > full_bytes):
            groups.append([])
            held = 0
        groups[-1].append(version)
        held += size
    if held < thin_bytes and len(groups) > 1 and not is_large(groups[-2]):
        groups[-2:] = [groups[-2] + groups[-1]]
    return groups


def rebalance_chunks(versions: list[Version]) -> list[list[Version]]:
    """Divide what is left of some chunks anew. Small versions take less space than `version_bytes`
    says, so this measures how many of them fill a page."""
    full_bytes = _AIM_BYTES * chunk_bytes(versions) // len(pack_versions(versions))
    return split_into_chunks(versions, min(max(full_bytes, UNDERFULL_BYTES), _LARGE_BYTES))
