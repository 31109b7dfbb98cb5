"""Turns etcd's messages from dicts into the JSON of its gateway, and back.

protobuf's `json_format` is not used, because it skips what is wrong in base64 and in the word of an
enum. A mistyped request would then change another key, or compare something else.
"""

import json
import re
from base64 import b64decode, b64encode
from typing import Any

from dkv.etcd.call import Message
from dkv.etcd.errors import INVALID_ARGUMENT, EtcdError
from dkv.etcd.messages import CONTAINERS, ENUMS, MESSAGES, Field
from dkv.etcd.transport.response_body import ResponseBody, drain_in_batches
from dkv.limits import ETCD_MAX_REQUEST_PARTS

_DEPTH_MAX = 100  # as in protobuf
_RANGES = {"int64": range(-(2**63), 2**63), "uint64": range(2**64), "uint32": range(2**32)}
_ENUM_RANGE = range(-(2**31), 2**31)
_NUMBER = re.compile(r"-?[0-9]{1,20}")
_BLANKS = re.compile(r"[ \t\r\n]*")
_ENCODER = json.JSONEncoder(separators=(",", ":"))
_DECODER = json.JSONDecoder()
_BY_NAME = {  # range_end may also be called rangeEnd
    kind: {
        name: field
        for field in fields
        for name in (field.name, re.sub("_(.)", lambda found: found[1].upper(), field.name))
    }
    for kind, fields in MESSAGES.items()
}


def to_json(kind: str, message: Message) -> dict[str, Any]:
    """Return what `json.dumps` takes. Fields that are 0, false or empty are left out."""
    written = {}
    for name, _number, of, is_repeated, is_in_oneof in MESSAGES[kind]:
        value = message.get(name)
        if is_repeated:
            if value:
                written[name] = [_written(of, part) for part in value]
        elif value or (value is not None and (is_in_oneof or of in MESSAGES)):
            written[name] = _written(of, value)
    return written


def dump(document: object) -> bytes:
    return _ENCODER.encode(document).encode()


async def write_json(kind: str, message: Message, body: ResponseBody) -> None:
    """Append the JSON of a message to `body`. This may empty the message's lists.

    Raises:
        EtcdError: The response is too large.
    """
    if not body.is_large:
        body.append(dump(to_json(kind, message)))
        return
    body.append(b"{")
    comma = b""
    for field in MESSAGES[kind]:
        value = message.get(field.name)
        if value and (field.is_repeated or field.kind in CONTAINERS):
            body.append(comma + dump(field.name) + b":")
            await (_write_list if field.is_repeated else write_json)(field.kind, value, body)
        elif written := to_json(kind, {field.name: value}):
            body.append(comma + dump(written)[1:-1])
        else:
            continue
        comma = b","
    body.append(b"}")


async def _write_list(kind: str, elements: list[Any], body: ResponseBody) -> None:
    before = b"["
    if kind in CONTAINERS:
        for element in elements:
            body.append(before)
            await write_json(kind, element, body)
            before = b","
            await body.pause()
    else:
        for batch in drain_in_batches(elements):
            body.append(before + dump([_written(kind, element) for element in batch])[1:-1])
            del batch  # only its encoded form is charged
            before = b","
            await body.pause()
    body.append(b"]")


def _written(kind: str, value: Any) -> Any:
    if kind == "bytes":
        return b64encode(value).decode()
    if kind in ("int64", "uint64"):
        return str(value)
    if kind in MESSAGES:
        return to_json(kind, value)
    if kind == "bool":
        return bool(value)
    return ENUMS[kind][value] if kind in ENUMS else value


def from_json(kind: str, body: bytes | bytearray) -> list[Message]:
    """Return the messages that follow each other in `body`, with the fields that are set.
    Unknown fields are ignored. Raises `EtcdError`."""
    if sum(map(body.count, (b",", b"{", b"["))) > ETCD_MAX_REQUEST_PARTS:
        raise EtcdError(INVALID_ARGUMENT, "etcdserver: too many operations in txn request")
    try:
        text = body.decode()
        messages = []
        end = 0
        while (start := _after_blanks(text, end)) < len(text):
            document, end = _DECODER.raw_decode(text, start)
            messages.append(_message(kind, document, 0))
    except (ValueError, RecursionError) as error:
        raise EtcdError(INVALID_ARGUMENT, f"etcdserver: dkv: this is no {kind}: {error}") from None
    return messages


def _after_blanks(text: str, start: int) -> int:
    blanks = _BLANKS.match(text, start)
    assert blanks
    return blanks.end()


def _message(kind: str, document: Any, depth: int) -> Message:
    if not isinstance(document, dict):
        raise ValueError(f"a {kind} must be an object")
    if depth > _DEPTH_MAX:
        raise ValueError("it is nested too deeply")
    message = {}
    fields = _BY_NAME[kind]
    chosen = ""
    for name, given in document.items():
        field = fields.get(name)
        if field is None or given is None:
            continue
        if not field.is_repeated:
            value = _value(field, given, depth)
        elif isinstance(given, list):
            value = [_value(field, part, depth) for part in given]
        else:
            raise ValueError(f"{name} must be a list")
        if field.is_in_oneof:
            if chosen:
                raise ValueError(f"{chosen} and {name} exclude each other")
            chosen = name
        if value or field.is_in_oneof or value == {}:
            message[field.name] = value
    return message


def _value(field: Field, given: Any, depth: int) -> Any:
    kind = field.kind
    if kind in MESSAGES:
        return _message(kind, given, depth + 1)
    if kind == "bytes":
        try:
            text = given.replace("\n", "").replace("\r", "")
            return b64decode(text + "=" * (-len(text) % 4), b"-_", validate=True)
        except (AttributeError, ValueError):
            raise ValueError(f"{field.name} must be text in base64") from None
    if kind == "string" and isinstance(given, str):
        return given.encode().decode()  # refuses half of a surrogate pair
    if kind == "bool" and isinstance(given, bool):
        return given
    if kind in ENUMS and given in ENUMS[kind]:
        return ENUMS[kind].index(given)
    if kind in ENUMS or kind in _RANGES:
        is_whole = isinstance(given, float) and given.is_integer() and abs(given) <= 2**53
        if is_whole or (isinstance(given, str) and _NUMBER.fullmatch(given)):
            given = int(given)
        if type(given) is int and given in _RANGES.get(kind, _ENUM_RANGE):
            return given
    wanted = "one of " + ", ".join(ENUMS[kind]) if kind in ENUMS else f"of the type {kind}"
    raise ValueError(f"{field.name} must be {wanted}")
