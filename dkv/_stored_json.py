"""Decodes JSON values of keys, which anyone with write access may have replaced."""

import msgspec


def decode_or_none[StructT: msgspec.Struct](
    value: bytes | None, kind: type[StructT]
) -> StructT | None:
    """Return the decoded value, or None if it is not of this kind."""
    try:
        return msgspec.json.decode(value or b"", type=kind)
    except msgspec.DecodeError, UnicodeError, RecursionError:
        return None  # The message may quote the value, which may be another program's secret.
