"""Creates one frame of each letter between nodes, with values that are equal in every run.

Letters between the actors of one process need no golden files, because both sides always have the
same version.
"""

import itertools
import types
from collections.abc import Iterator
from typing import Any, get_args, get_type_hints

from dkv.ids import CLUSTER_ID_BYTES
from dkv.messages.codec import encode_frame
from dkv.messages.entries import CHECKSUM_BYTES
from dkv.messages.messages import PEER_MESSAGE_TYPES, Envelope

ENVELOPE = Envelope(
    bytes(range(CLUSTER_ID_BYTES)),
    b"\1" * CHECKSUM_BYTES,
    "n1",
    2**62,
    3,
    4,
    0,
    b"\2" * CHECKSUM_BYTES,
)
# Numbers at which msgpack changes the width of an integer.
_NUMBERS = (0, 127, 128, 255, 256, 65_535, 65_536, 2**32 - 1, 2**32, 2**63 - 1)


def records() -> list[dict[str, Any]]:
    """Return the letters in the order of their tags."""
    letters = (PEER_MESSAGE_TYPES[tag] for tag in sorted(PEER_MESSAGE_TYPES))
    return [_record(msg) for msg in letters]


def _record(kind: type) -> dict[str, Any]:
    numbers = itertools.cycle(_NUMBERS)
    fields = {name: _example(hint, numbers) for name, hint in get_type_hints(kind).items()}
    frame = encode_frame(ENVELOPE, [kind(**fields)])
    told = {name: to_json(value) for name, value in fields.items()}
    return {"letter": kind.__name__, "fields": told, "frame": frame.hex()}


def _example(hint: Any, numbers: Iterator[int]) -> Any:
    if hint is int:
        return next(numbers)
    if hint is bool:
        return True
    if hint in (bytes, str):
        text = f"t\u00e9xt {next(numbers)}"
        return text if hint is str else text.encode()
    hints = get_args(hint) or tuple(get_type_hints(hint).values())
    if isinstance(hints[-1], types.EllipsisType):
        hints = (hints[0], hints[0])
    return tuple(_example(each, numbers) for each in hints)


def to_json(value: Any) -> Any:
    """Bytes as {"hex": ...}; everything else is itself."""
    if isinstance(value, tuple | list):
        return [to_json(each) for each in value]
    return {"hex": value.hex()} if isinstance(value, bytes) else value


def from_json(value: Any) -> Any:
    if isinstance(value, list):
        return tuple(map(from_json, value))
    return bytes.fromhex(value["hex"]) if isinstance(value, dict) else value
