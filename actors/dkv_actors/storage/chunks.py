"""Groups key versions into chunks, which are the rows of state.db.

A chunk can occupy a whole SQLite page, and reading one version decodes its whole chunk. So a chunk
should hold about one page of versions. The store merges an underfull chunk with its neighbours,
unless they hold large versions. As a result, the pages in use take less than twice the size of the
versions (`version_bytes`, plus the names of the principals that wrote them).
"""

from collections.abc import Iterable
from zlib import crc32

from dkv.kv.version import Version, pack_versions, version_bytes

UNDERFULL_BYTES = 3_000
_FULL_BYTES = 4_000  # A row of this size fits into a page.
_TARGET_BYTES = 3_850  # An average row size that leaves a margin for variation.
_LARGE_BYTES = 8_192  # A larger version gets its own chunk.


def chunk_checksum(chunk_id: int, body: bytes) -> int:
    """Return the CRC-32 of a chunk's id and encoded content."""
    return crc32(body, crc32(b"%d:" % chunk_id))


def chunk_bytes(versions: list[Version]) -> int:
    """Return the estimated size of a chunk with these versions."""
    return sum(map(version_bytes, versions))


def is_large(versions: list[Version]) -> bool:
    """Return whether this chunk holds a version that is too large to share a chunk."""
    return version_bytes(versions[0]) > _LARGE_BYTES


def split_into_chunks(
    versions: Iterable[Version], full_bytes: int = _FULL_BYTES
) -> list[list[Version]]:
    """Split consecutive versions into chunks of about `full_bytes`.

    An oversized chunk is preferred to an underfull one, because it wastes less space: SQLite moves
    the excess of a large row to overflow pages, which it fills completely.
    """
    chunks: list[list[Version]] = []
    min_bytes = max(UNDERFULL_BYTES, full_bytes * UNDERFULL_BYTES // _FULL_BYTES)
    # Pretend that a chunk is full, so that the first version starts a new chunk.
    current_bytes = full_bytes
    for version in versions:
        size = version_bytes(version)
        if size > _LARGE_BYTES or (
            current_bytes >= min_bytes and current_bytes + size > full_bytes
        ):
            chunks.append([])
            current_bytes = 0
        chunks[-1].append(version)
        current_bytes += size
    if current_bytes < min_bytes and len(chunks) > 1 and not is_large(chunks[-2]):
        chunks[-2:] = [chunks[-2] + chunks[-1]]
    return chunks


def rebalance_chunks(versions: list[Version]) -> list[list[Version]]:
    """Redistribute the versions of adjacent chunks into well-filled chunks.

    `version_bytes` overestimates small versions, so the target is scaled by their encoded size.
    """
    full_bytes = _TARGET_BYTES * chunk_bytes(versions) // len(pack_versions(versions))
    return split_into_chunks(versions, min(max(full_bytes, UNDERFULL_BYTES), _LARGE_BYTES))
