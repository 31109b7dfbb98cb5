"""Groups key versions into chunks, which are the rows of state.db.

A chunk should hold about one SQLite page of versions. A smaller chunk wastes space, because it can
end up alone on a page. A larger chunk slows reads, because reading one version decodes the whole
chunk.

The store therefore merges an underfull chunk with its neighbours, unless they hold large versions.
This keeps the pages in use below twice the size of the data. Here, the size of a version is its
`version_bytes` plus the name of the client that wrote it.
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

    `split_into_chunks` measures with `version_bytes`, which overestimates small versions and would
    leave their pages partly empty. To compensate, the target size is multiplied by the ratio of the
    estimated size to the actual encoded size.
    """
    full_bytes = _TARGET_BYTES * chunk_bytes(versions) // len(pack_versions(versions))
    return split_into_chunks(versions, min(max(full_bytes, UNDERFULL_BYTES), _LARGE_BYTES))
