"""Generates a deterministic, encoded example of each message that nodes exchange.

Messages between the actors of one process need no golden files, because the sender and the receiver
always have the same version.
"""

import itertools
import types
from collections.abc import Iterator
from typing import Any, get_args, get_origin, get_type_hints

from dkv._ids import CLUSTER_ID_BYTES
from dkv_actors.core.messages.codec import encode_frame
from dkv_actors.core.messages.entries import CHECKSUM_BYTES
from dkv_actors.core.messages.messages import PEER_MESSAGE_TYPES, Array, Envelope, Uint

# The header of each frame, which identifies the cluster, the sender and the receiver.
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


def generate_records() -> list[dict[str, Any]]:
    """Return one JSON record per message type, ordered by wire tag."""
    message_types = (PEER_MESSAGE_TYPES[tag] for tag in sorted(PEER_MESSAGE_TYPES))
    return [_record(message_type) for message_type in message_types]


def _record(message_type: type) -> dict[str, Any]:
    numbers = itertools.cycle(_NUMBERS)
    fields = {
        name: _example_value(hint, numbers) for name, hint in get_type_hints(message_type).items()
    }
    frame = encode_frame(ENVELOPE, [message_type(**fields)])
    json_fields = {name: to_json(value) for name, value in fields.items()}
    return {"type": message_type.__name__, "fields": json_fields, "frame": frame.hex()}


def _example_value(hint: Any, numbers: Iterator[int]) -> Any:
    if get_origin(hint) is Array:
        hint = tuple[*get_args(hint), ...]
    if hint is Uint or hint is int:
        return next(numbers)
    if hint is bool:
        return True
    if hint in (bytes, str):
        text = f"t\u00e9xt {next(numbers)}"
        return text if hint is str else text.encode()
    hints = get_args(hint) or tuple(get_type_hints(hint).values())
    if isinstance(hints[-1], types.EllipsisType):
        hints = (hints[0], hints[0])
    return tuple(_example_value(item, numbers) for item in hints)


def to_json(value: Any) -> Any:
    """Convert a value to JSON, representing bytes as {"hex": ...}."""
    if isinstance(value, tuple | list):
        return [to_json(item) for item in value]
    return {"hex": value.hex()} if isinstance(value, bytes) else value


def from_json(value: Any) -> Any:
    if isinstance(value, list):
        return tuple(map(from_json, value))
    return bytes.fromhex(value["hex"]) if isinstance(value, dict) else value
