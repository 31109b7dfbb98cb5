"""Decodes JSON values of keys, which anyone with write access may have replaced."""

from typing import TypeVar

import msgspec

_StructT = TypeVar("_StructT", bound=msgspec.Struct)


def decode_or_none(value: bytes | None, kind: type[_StructT]) -> _StructT | None:
    """Return the decoded value, or None if it is not of this kind."""
    try:
        return msgspec.json.decode(value or b"", type=kind)
    except msgspec.DecodeError, UnicodeError, RecursionError:
        return None  # The message may quote the value, which may be another program's secret.
