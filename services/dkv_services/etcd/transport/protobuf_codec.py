"""Decodes untrusted protobuf requests, and encodes large responses incrementally."""

from collections.abc import Sequence
from functools import partial

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import DecodeError, Message

from dkv._limits import MIB
from dkv_services.etcd.errors import invalid_argument
from dkv_services.etcd.limits import ETCD_MAX_REQUEST_PARTS
from dkv_services.etcd.proto.reflection import LARGE_NESTED_TYPES, count_list_elements, is_repeated
from dkv_services.etcd.transport.response_body import ResponseBody

# protobuf encodes this much in a few milliseconds. It covers a typical page of a Kubernetes list.
_MAX_SINGLE_STEP_BYTES = 4 * MIB
_LENGTH_DELIMITED = 2  # The wire type of nested messages, bytes and strings.


def decode_request[MessageT: Message](message_type: type[MessageT], data: bytes) -> MessageT:
    """Decode a request, dropping unknown fields.

    Raises:
        EtcdError: The data is malformed, is nested more than 100 levels deep, or has too many
            elements in its repeated fields.
    """
    try:
        request = message_type.FromString(data)
    except DecodeError, UnicodeDecodeError:
        text = f"dkv: invalid {message_type.DESCRIPTOR.name}: malformed or nested too deeply"
        raise invalid_argument(text) from None
    # Every element takes at least one byte, so short requests need no counting.
    limit = ETCD_MAX_REQUEST_PARTS
    if len(data) > limit and count_list_elements(request, limit) > limit:
        del request  # The traceback would keep the message alive.
        raise invalid_argument("too many operations in txn request")
    # protobuf keeps all that it has decoded in one arena, which is only freed as a whole. That
    # includes discarded unknown fields, and the earlier values of a field that was sent twice. A
    # client could use these to hold memory that does not count against its limit. So if the data
    # contained anything superfluous, decode a clean copy into a new arena.
    request.DiscardUnknownFields()
    canonical = request.SerializeToString()
    return request if canonical == data else message_type.FromString(canonical)


async def write_protobuf(response: Message, body: ResponseBody) -> None:
    """Append a response to `body`. The response must not change until the body is sent."""
    if body.estimated_bytes <= _MAX_SINGLE_STEP_BYTES:
        body.append(response.SerializeToString())
        return
    # An encoded message is the concatenation of its encoded fields and list elements.
    for field, value in response.ListFields():
        if field.message_type in LARGE_NESTED_TYPES:  # These can contain long lists themselves.
            for nested in value if is_repeated(field) else [value]:
                # The length precedes the nested message, but is known only after encoding it.
                placeholder = body.add_placeholder()
                start = body.size
                await write_protobuf(nested, body)
                body.fill_placeholder(
                    placeholder, _encode_tag(field) + _encode_varint(body.size - start)
                )
        elif is_repeated(field):
            await body.append_list(len(value), partial(_encode_element, _encode_tag(field), value))
        elif field.message_type is not None:
            # A single message is encoded like a list of one, and may also hold a large value.
            await body.append_list(1, partial(_encode_element, _encode_tag(field), [value]))
        else:
            body.append(type(response)(**{field.name: value}).SerializeToString())


def _encode_element(tag: bytes, elements: Sequence[Message | str | bytes], index: int) -> bytes:
    """Encode one element of a repeated field. No response has a repeated numeric field."""
    element = elements[index]
    if isinstance(element, Message):
        data = element.SerializeToString()
    else:
        data = element.encode() if isinstance(element, str) else element
    return tag + _encode_varint(len(data)) + data


def _encode_tag(field: FieldDescriptor) -> bytes:
    return _encode_varint(field.number << 3 | _LENGTH_DELIMITED)


def _encode_varint(number: int) -> bytes:
    if number < 0x80:
        return number.to_bytes()
    return (number & 0x7F | 0x80).to_bytes() + _encode_varint(number >> 7)
