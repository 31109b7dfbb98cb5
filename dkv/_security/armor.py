"""PEM encoding (RFC 7468): base64 between `-----BEGIN label-----` and `-----END label-----`.

Text outside the blocks, such as comments, is ignored when decoding.
"""

import base64
import binascii
from collections.abc import Iterable

from dkv._security.errors import CorruptFileError

_LINE_WIDTH = 64


def encode_pem(label: str, blob: bytes, comments: Iterable[str]) -> bytes:
    """Encode `blob` as one PEM block, preceded by comment lines."""
    lines = [f"# {comment}" for comment in comments]
    lines.append(f"-----BEGIN {label}-----")
    text = base64.b64encode(blob).decode()
    lines += [text[start : start + _LINE_WIDTH] for start in range(0, len(text), _LINE_WIDTH)]
    lines.append(f"-----END {label}-----")
    return ("\n".join(lines) + "\n").encode()


def decode_pem(label: str, text: bytes, source: str) -> list[bytes]:
    """Return the content of every block with the given label, in order.

    Args:
        label: The label after `BEGIN` and `END`.
        text: The text to decode.
        source: How error messages refer to the text.

    Raises:
        CorruptFileError: A block is truncated, empty or not valid base64.
    """
    begin = f"-----BEGIN {label}-----".encode()
    end = f"-----END {label}-----".encode()
    blobs: list[bytes] = []
    _before, *parts = text.split(begin)
    for part in parts:
        body, end_marker, _after = part.partition(end)
        try:
            blob = base64.b64decode(b"".join(body.split()), validate=True)
        except binascii.Error as error:
            raise CorruptFileError(f"{source} is corrupt: invalid base64 data") from error
        if not end_marker or not blob:
            raise CorruptFileError(f"{source} is corrupt: its {label} block is truncated or empty")
        blobs.append(blob)
    return blobs
