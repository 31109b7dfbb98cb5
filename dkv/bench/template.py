"""Messages as bytes: msgpack packs an operation once, and only the key is replaced.

Varying integers always have eight bytes; msgpack allows that, and a reader gets the same number.
"""

import struct
from typing import Any, NamedTuple

from dkv.packing import pack
from dkv.protocol.frames import PROTOCOL_VERSION
from dkv.protocol.ops import operation

KEY_DIGITS = 8
KEYS_MAX = 10**KEY_DIGITS
# [2, id, session, first, lowest, ttl_ms, [operation, …]] up to the number of operations
_HEAD = struct.Struct(">BBBQBQBQBQBIBH")
_ARRAY_OF_7 = 0x97
_INT_64 = 0xCF
_INT_32 = 0xCE
_ARRAY = 0xDC


def key_of(prefix: bytes, number: int) -> bytes:
    return prefix + b"%0*d" % (KEY_DIGITS, number)


class OperationBytes(NamedTuple):
    """An operation is `head` + key + `tail`."""

    head: bytes
    tail: bytes

    def message(
        self, number: int, session: int, first: int, lowest: int, ttl_ms: int, keys: list[bytes]
    ) -> bytes:
        """Return a message with this operation for each key. `number` is its id."""
        start = _HEAD.pack(
            _ARRAY_OF_7,
            PROTOCOL_VERSION,
            _INT_64,
            number,
            _INT_64,
            session,
            _INT_64,
            first,
            _INT_64,
            lowest,
            _INT_32,
            ttl_ms,
            _ARRAY,
            len(keys),
        )
        return b"".join((start, self.head, (self.tail + self.head).join(keys), self.tail))


def bytes_of(name: str, key: bytes, **more: Any) -> OperationBytes:
    """Return the template of an operation whose keys have the length of `key`."""
    head, tail = pack(operation(name, key=b"", **more)).split(pack(b""), 1)
    return OperationBytes(head + pack(key)[: -len(key)], tail)
