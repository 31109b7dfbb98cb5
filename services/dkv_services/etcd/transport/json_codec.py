"""Converts between protobuf messages and the JSON format of etcd's gateway.

protobuf's `json_format` is not used, because it skips invalid base64 characters and unknown enum
names. A mistyped request would then silently change a different key, or compare a different field.
"""

import json
import re
from base64 import b64decode, b64encode
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from typing import Any, NamedTuple, cast

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

from dkv._limits import KIB
from dkv_services.etcd.errors import invalid_argument
from dkv_services.etcd.limits import ETCD_MAX_REQUEST_PARTS
from dkv_services.etcd.proto.reflection import LARGE_NESTED_TYPES, is_repeated
from dkv_services.etcd.transport.response_body import ResponseBody


class _IntegerType(NamedTuple):
    name: str
    values: range


_INTEGER_TYPES = {
    FieldDescriptor.TYPE_INT64: _IntegerType("int64", range(-(2**63), 2**63)),
    FieldDescriptor.TYPE_UINT64: _IntegerType("uint64", range(2**64)),
    FieldDescriptor.TYPE_UINT32: _IntegerType("uint32", range(2**32)),
}
_QUOTED_INTEGER_TYPES = (FieldDescriptor.TYPE_INT64, FieldDescriptor.TYPE_UINT64)
_ENUM_VALUES = range(-(2**31), 2**31)
_MAX_SINGLE_STEP_BYTES = 256 * KIB
_MAX_DEPTH = 100  # The same as in protobuf's binary decoder.
_INTEGER = re.compile(r"-?[0-9]{1,20}")
_WHITESPACE = re.compile(r"[ \t\r\n]*")
_ENCODER = json.JSONEncoder(separators=(",", ":"))
_DECODER = json.JSONDecoder()


def to_json(message: Message) -> dict[str, Any]:
    """Convert a message to a JSON-serializable dict, omitting fields that have their default."""
    document = {}
    for field, value in message.ListFields():
        if is_repeated(field):
            document[field.name] = [_value_to_json(field, element) for element in value]
        else:
            document[field.name] = _value_to_json(field, value)
    return document


def dump(document: object) -> bytes:
    """Serialize a JSON document without whitespace."""
    return _ENCODER.encode(document).encode()


async def write_json(response: Message, body: ResponseBody) -> None:
    """Append a response to `body`. The response must not change until the body is sent."""
    # A large response is encoded field by field, so that other tasks can run in between.
    if body.estimated_bytes <= _MAX_SINGLE_STEP_BYTES:
        body.append(dump(to_json(response)))
        return
    body.append(b"{")
    for index, (field, value) in enumerate(response.ListFields()):
        body.append(_separator(index) + dump(field.name) + b":")
        if is_repeated(field):
            body.append(b"[")
            await _write_values(field, value, body)
            body.append(b"]")
        else:
            await _write_values(field, [value], body)
    body.append(b"}")


async def _write_values(field: FieldDescriptor, values: Sequence[Any], body: ResponseBody) -> None:
    """Append a field's values, separated by commas."""

    def encode_element(index: int) -> bytes:
        return _separator(index) + dump(_value_to_json(field, values[index]))

    # These message types can contain long lists themselves.
    if field.message_type in LARGE_NESTED_TYPES:
        for index, nested in enumerate(values):
            body.append(_separator(index))
            await write_json(nested, body)
    else:
        await body.append_list(len(values), encode_element)


def _separator(index: int) -> bytes:
    return b"," if index else b""


def _value_to_json(field: FieldDescriptor, value: Any) -> Any:
    if isinstance(value, bytes):
        return b64encode(value).decode()
    if field.type in _QUOTED_INTEGER_TYPES:
        return str(value)
    if field.message_type is not None:
        return to_json(value)
    if field.enum_type is not None:
        return field.enum_type.values_by_number[value].name
    return value


def from_json[MessageT: Message](
    message_type: type[MessageT], body: bytes | bytearray
) -> list[MessageT]:
    """Parse a sequence of concatenated JSON objects, ignoring unknown fields.

    Raises:
        EtcdError: The body is malformed, or contains too many values.
    """
    # Bound the number of JSON values before parsing, because each value takes memory.
    if sum(map(body.count, (b",", b"{", b"["))) > ETCD_MAX_REQUEST_PARTS:
        raise invalid_argument("too many operations in txn request")
    descriptor = cast(Descriptor, message_type.DESCRIPTOR)
    try:
        text = body.decode()
        messages = []
        end = 0
        while (start := _skip_whitespace(text, end)) < len(text):
            document, end = _DECODER.raw_decode(text, start)
            messages.append(message_type(**_parse_fields(descriptor, document, depth=0)))
    except (ValueError, RecursionError) as error:
        raise invalid_argument(f"dkv: invalid {descriptor.name}: {error}") from None
    return messages


def _skip_whitespace(text: str, start: int) -> int:
    match = _WHITESPACE.match(text, start)
    assert match
    return match.end()


@cache
def _index_fields(descriptor: Descriptor) -> dict[str, FieldDescriptor]:
    """Map both spellings of each field, such as range_end and rangeEnd, to the field."""
    return {name: field for field in descriptor.fields for name in (field.name, field.json_name)}


def _parse_fields(descriptor: Descriptor, document: object, depth: int) -> dict[str, Any]:
    """Validate a JSON object, and return keyword arguments for the message's constructor."""
    if not isinstance(document, dict):
        raise ValueError(f"{descriptor.name} must be a JSON object")
    if depth > _MAX_DEPTH:
        raise ValueError("the JSON document is nested too deeply")
    arguments = {}
    fields = _index_fields(descriptor)
    oneof_member = ""  # No message has more than one oneof.
    for name, json_value in document.items():
        field = fields.get(name)
        if field is None or json_value is None:
            continue
        if not is_repeated(field):
            value = _parse_value(field, json_value, depth)
        elif isinstance(json_value, list):
            value = [_parse_value(field, element, depth) for element in json_value]
        else:
            raise ValueError(f"{name} must be a list")
        if field.containing_oneof is not None:
            if oneof_member:
                raise ValueError(f"{oneof_member} and {name} are mutually exclusive")
            oneof_member = name
        if value or field.has_presence:
            arguments[field.name] = value
    return arguments


def _parse_value(field: FieldDescriptor, value: Any, depth: int) -> Any:
    if field.message_type is not None:
        return _parse_fields(field.message_type, value, depth + 1)
    if field.type == FieldDescriptor.TYPE_BYTES:
        with suppress(AttributeError, ValueError):
            # Both alphabets are valid, whereas Python's `altchars` is going to exclude + and /.
            text = value.replace("\n", "").replace("\r", "").replace("-", "+").replace("_", "/")
            return b64decode(text + "=" * (-len(text) % 4), validate=True)
        expected = "a base64-encoded string"
    elif field.type == FieldDescriptor.TYPE_STRING:
        if isinstance(value, str):
            return value.encode().decode()  # Raises ValueError for a lone surrogate.
        expected = "a string"
    elif field.type == FieldDescriptor.TYPE_BOOL:
        if isinstance(value, bool):
            return value
        expected = "a boolean"
    elif field.enum_type is not None:
        names = [member.name for member in field.enum_type.values]
        if value in names:
            return field.enum_type.values_by_name[value].number
        if (number := _parse_integer(value, _ENUM_VALUES)) is not None:
            return number
        expected = "one of " + ", ".join(names)
    else:
        integer_type = _INTEGER_TYPES[field.type]
        if (number := _parse_integer(value, integer_type.values)) is not None:
            return number
        expected = f"an integer of type {integer_type.name}"
    raise ValueError(f"{field.name} must be {expected}")


def _parse_integer(value: Any, valid_values: range) -> int | None:
    """Accept an int, a decimal string or an exact float. Return None if the value is invalid."""
    is_exact_float = isinstance(value, float) and value.is_integer() and abs(value) <= 2**53
    if is_exact_float or (isinstance(value, str) and _INTEGER.fullmatch(value)):
        value = int(value)
    return value if type(value) is int and value in valid_values else None
