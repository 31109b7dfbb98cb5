"""Encode bytes as lines of text: base64 between `-----BEGIN label-----` and `-----END label-----`.

The format looks like RFC 7468. Comment lines before a block are for people, and ignored when it is
read.
"""

import base64
import binascii
from collections.abc import Iterable

from dkv.security.errors import CorruptFileError

_WIDTH = 64


def encode_pem(label: str, blob: bytes, comments: Iterable[str]) -> bytes:
    """Return the text of one block, with comment lines before it."""
    lines = [f"# {comment}" for comment in comments]
    lines.append(f"-----BEGIN {label}-----")
    text = base64.b64encode(blob).decode()
    lines += [text[start : start + _WIDTH] for start in range(0, len(text), _WIDTH)]
    lines.append(f"-----END {label}-----")
    return ("\n".join(lines) + "\n").encode()


def decode_pem(label: str, text: bytes, where: str) -> list[bytes]:
    """Return the content of every block with this label, in order. `where` names the text in
    errors. Raises `Damaged`."""
    begin = f"-----BEGIN {label}-----".encode()
    end = f"-----END {label}-----".encode()
    blobs: list[bytes] = []
    _before, *parts = text.split(begin)
    for part in parts:
        body, found, _after = part.partition(end)
        try:
            blob = base64.b64decode(b"".join(body.split()), validate=True)
        except binascii.Error as error:
            raise CorruptFileError(f"{where} is damaged: its base64 cannot be read") from error
        if not found or not blob:
            raise CorruptFileError(f"{where} is damaged: a block {label} has no end or is empty")
        blobs.append(blob)
    return blobs
