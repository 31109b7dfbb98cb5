"""Represent bytes in JSON: valid UTF-8 becomes a string, anything else {"base64": "..."}."""

import json
import re
from base64 import b64decode, b64encode
from datetime import datetime
from functools import cache
from json.encoder import encode_basestring
from typing import Any

from dkv._unix_time import to_unix_ms

# An object that is about to be output. Its values may still contain bytes.
JsonObject = dict[str, Any]


def _bytes_to_json(value: object) -> str | JsonObject:
    if not isinstance(value, bytes):
        raise TypeError(f"cannot represent {type(value).__name__} in JSON")
    try:
        return value.decode()
    except UnicodeDecodeError:
        return {"base64": b64encode(value).decode()}


@cache
def _create_encoder(indent: int | None, ensure_ascii: bool) -> json.JSONEncoder:
    return json.JSONEncoder(
        indent=indent, ensure_ascii=ensure_ascii, check_circular=False, default=_bytes_to_json
    )


def to_json_value(value: Any) -> Any:
    """Return a copy of a nested value in which all bytes are replaced by their JSON form."""
    if isinstance(value, bytes):
        return _bytes_to_json(value)
    if isinstance(value, dict):
        return {str(to_json_value(key)): to_json_value(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [to_json_value(item) for item in value]
    return value


def time_to_json(time: datetime | None) -> int | None:
    """Return a time as Unix milliseconds, and None as it is."""
    return to_unix_ms(time) if time else None


def duration_to_json(seconds: float | None) -> int | None:
    """Return a duration as milliseconds, and None as it is."""
    return None if seconds is None else round(seconds * 1_000)


def bytes_from_json(value: Any) -> bytes:
    """Decode bytes that `to_json_value` has encoded.

    Raises:
        ValueError: The value is neither a string nor a valid base64 object.
    """
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, dict) and list(value) == ["base64"] and isinstance(value["base64"], str):
        return b64decode(value["base64"], validate=True)
    raise ValueError('expected a string or {"base64": "..."}')


def dump_json(value: Any, indent: int | None = None, *, ensure_ascii: bool = False) -> str:
    """Serialize a value as JSON, escaping unprintable characters to make it safe on a terminal.

    Args:
        value: The value, which may contain bytes.
        indent: The spaces per level of nesting, at least 1, or None for a single line.
        ensure_ascii: Also escape the printable characters outside ASCII.
    """
    encode = _create_encoder(indent, ensure_ascii).encode
    try:
        text = encode(value)
    except TypeError:  # A dict has bytes as a key.
        text = encode(to_json_value(value))
    return _escape_unprintable(text)


def dump_bytes(value: bytes) -> str:
    """Like `dump_json`, but without its cost per call."""
    try:
        return _escape_unprintable(encode_basestring(value.decode()))
    except UnicodeDecodeError:
        return dump_json(value)


def _escape_unprintable(text: str) -> str:
    # The encoder has escaped the control characters that sort before "~".
    if text.replace("\n", "").isprintable():
        return text
    return re.sub(r"[^\0-~]+", _escape_match, text)


def _escape_match(match: re.Match[str]) -> str:
    return "".join([char if char.isprintable() else json.dumps(char)[1:-1] for char in match[0]])
