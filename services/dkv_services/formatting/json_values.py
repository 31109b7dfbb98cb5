"""Represent bytes in JSON: valid UTF-8 becomes a string, anything else {"base64": "..."}."""

import json
from base64 import b64decode, b64encode
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from datetime import datetime

# An object that is about to be output. Its values may still contain bytes.
JsonObject = dict[str, Any]


def to_json_value(value: Any) -> Any:
    """Return a copy of a nested value in which all bytes are replaced by their JSON form."""
    if isinstance(value, bytes):
        try:
            return value.decode()
        except UnicodeDecodeError:
            return {"base64": b64encode(value).decode()}
    if isinstance(value, dict):
        return {str(to_json_value(key)): to_json_value(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [to_json_value(item) for item in value]
    return value


def to_unix_ms(time: "datetime | None") -> int | None:
    """Return a time as Unix milliseconds, and None as it is."""
    return round(time.timestamp() * 1_000) if time else None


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
        indent: The spaces per level of nesting, or None for a single line.
        ensure_ascii: Also escape the printable characters outside ASCII.
    """
    text = json.dumps(to_json_value(value), ensure_ascii=ensure_ascii, indent=indent)
    return "\n".join(map(_escape_unprintable, text.split("\n")))


def _escape_unprintable(line: str) -> str:
    if line.isprintable():
        return line
    return "".join(char if char.isprintable() else json.dumps(char)[1:-1] for char in line)
