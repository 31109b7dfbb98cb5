"""Pre-encoded requests: an operation is encoded once, and only its key is substituted.

The header is built with a single `struct.pack`, which gives its integers a fixed width. That is
valid msgpack, because the format does not require the shortest encoding.
"""

import struct
from typing import Any, NamedTuple

from dkv._packing import pack
from dkv._protocol.frames import PROTOCOL_VERSION
from dkv._protocol.ops import operation

KEY_DIGITS = 8
MAX_KEYS = 10**KEY_DIGITS
# A request up to its first operation: the protocol version, message id, session id, first sequence
# number, lowest unacknowledged sequence number, timeout, and length of the array of operations.
_HEADER = struct.Struct(">BBBQBQBQBQBIBH")
# These are msgpack's type markers.
_ARRAY_OF_7 = 0x97
_UINT_64 = 0xCF
_UINT_32 = 0xCE
_ARRAY_16 = 0xDC  # An array with a 16-bit length.


def format_key(prefix: bytes, number: int) -> bytes:
    """Return a test key. Zero padding gives all keys the same length, as templates require."""
    return prefix + b"%0*d" % (KEY_DIGITS, number)


class OperationTemplate(NamedTuple):
    """An encoded operation, split into the bytes before and after its key."""

    head: bytes
    tail: bytes

    def build_message(
        self,
        message_id: int,
        session: int,
        first_sequence: int,
        lowest_unacknowledged: int,
        ttl_ms: int,
        keys: list[bytes],
    ) -> bytes:
        """Encode a message with one operation per key."""
        header = _HEADER.pack(
            _ARRAY_OF_7,
            PROTOCOL_VERSION,
            _UINT_64,
            message_id,
            _UINT_64,
            session,
            _UINT_64,
            first_sequence,
            _UINT_64,
            lowest_unacknowledged,
            _UINT_32,
            ttl_ms,
            _ARRAY_16,
            len(keys),
        )
        return b"".join((header, self.head, (self.tail + self.head).join(keys), self.tail))


def build_template(name: str, key: bytes, **arguments: Any) -> OperationTemplate:
    """Return the template of an operation whose keys have the length of `key`."""
    head, tail = pack(operation(name, key=b"", **arguments)).split(pack(b""), 1)
    return OperationTemplate(head + pack(key)[: -len(key)], tail)
