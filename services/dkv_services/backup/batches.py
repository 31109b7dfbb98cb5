"""Decode the batches of key versions in a backup, which may come from an untrusted place.

Checksums do not stop a forged file, so the types and the decoded size are checked as well.
"""

from typing import Annotated, NamedTuple

import msgspec

from dkv._limits import INT_MAX, MIB
from dkv_actors.core.kv.version import Version, versions_from_columns

# A batch stores a repeated value only once, so a small record can stand for a huge amount of data.
_MAX_VERSIONS = 2**18
_MAX_REPEATED_BYTES = 256 * MIB

_Number = Annotated[int, msgspec.Meta(ge=0, le=INT_MAX)]
_Numbers = _Number | tuple[_Number, ...]


class _Columns(NamedTuple):
    """The output of `pack_versions`. A column is a single value if all versions agree."""

    id: _Number | Annotated[tuple[_Number, ...], msgspec.Meta(min_length=1)]
    key: bytes | tuple[bytes, ...]
    value: bytes | tuple[bytes | None, ...] | None
    create_revision: _Numbers
    version: _Numbers
    lease: _Numbers
    author: str | tuple[str, ...]
    cluster_time_ms: _Numbers
    timestamp_ms: _Numbers
    previous_id: _Numbers


_DECODER = msgspec.msgpack.Decoder(_Columns)


def decode_batch(packed: bytes) -> list[Version]:
    """Return the versions in the output of `pack_versions`, of which there is at least one.

    Raises:
        ValueError: The batch is malformed or implausibly large.
    """
    columns = _DECODER.decode(packed)
    ids = columns.id if isinstance(columns.id, tuple) else (columns.id,)
    repeated_bytes = sum(len(column) for column in columns if isinstance(column, bytes | str))
    if len(ids) > _MAX_VERSIONS or len(ids) * repeated_bytes > _MAX_REPEATED_BYTES:
        raise ValueError("the batch is too large")
    return versions_from_columns(columns._replace(id=ids))
