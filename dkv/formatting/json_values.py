"""Represent bytes in JSON."""

import json
from base64 import b64decode, b64encode
from typing import Any

JsonObject = dict[str, Any]


def to_json_value(value: Any) -> Any:
    """The value with all bytes replaced: by text if they are UTF-8, else by {"base64": ...}."""
    if isinstance(value, bytes):
        try:
            return value.decode()
        except UnicodeDecodeError:
            return {"base64": b64encode(value).decode()}
    if isinstance(value, dict):
        return {str(to_json_value(k)): to_json_value(v) for k, v in value.items()}
    if isinstance(value, list | tuple):
        return [to_json_value(v) for v in value]
    return value


def bytes_from_json(value: Any) -> bytes:
    """The bytes that `to_json_value` has turned into `value`. Raises ValueError."""
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, dict) and list(value) == ["base64"] and isinstance(value["base64"], str):
        return b64decode(value["base64"], validate=True)
    raise ValueError('it must be a string, or {"base64": "..."}')


def dump_json(value: Any, indent: int | None = None) -> str:
    """JSON that is safe on a terminal: unprintable characters become \\u escapes."""
    text = json.dumps(to_json_value(value), ensure_ascii=False, indent=indent)
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() or c == "\n" else json.dumps(c)[1:-1] for c in text)
