"""Turns etcd's messages from dicts into protobuf's bytes, and back.

The classes are made from the table at import, so there is no .proto file and no generated code.
They have a pool of their own, because those of an etcd client in the same process would clash.
"""

from sys import maxsize
from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.message import DecodeError

from dkv.etcd.call import Message
from dkv.etcd.errors import INVALID_ARGUMENT, EtcdError
from dkv.etcd.messages import CONTAINERS, ENUMS, MESSAGES
from dkv.etcd.transport.response_body import ResponseBody, drain_in_batches

_Proto = descriptor_pb2.FieldDescriptorProto
_LENGTH_DELIMITED = 2  # the wire type of a nested message


def _make_classes() -> dict[str, Any]:
    file = descriptor_pb2.FileDescriptorProto(name="etcd", package="etcd", syntax="proto3")
    for name, fields in MESSAGES.items():
        message = file.message_type.add(name=name)
        if any(field.is_in_oneof for field in fields):
            message.oneof_decl.add(name="one")
        for field in fields:
            made = message.field.add(name=field.name, number=field.number)
            made.label = _Proto.LABEL_REPEATED if field.is_repeated else _Proto.LABEL_OPTIONAL
            if field.kind in MESSAGES:
                made.type = _Proto.TYPE_MESSAGE
                made.type_name = f".etcd.{field.kind}"
            else:  # on the wire, an enum is an int32
                scalar = "int32" if field.kind in ENUMS else field.kind
                made.type = _Proto.Type.Value(f"TYPE_{scalar.upper()}")
            if field.is_in_oneof:
                made.oneof_index = 0
    pool = descriptor_pool.DescriptorPool()
    types = pool.AddSerializedFile(file.SerializeToString()).message_types_by_name
    return {name: message_factory.GetMessageClass(types[name]) for name in MESSAGES}


_CLASSES = _make_classes()
_FIELDS = {
    _CLASSES[name].DESCRIPTOR.fields_by_name[field.name]: (
        field.name,
        field.is_repeated,
        field.kind in MESSAGES,
    )
    for name, fields in MESSAGES.items()
    for field in fields
}


def encode(kind: str, message: Message) -> bytes:
    """Return the bytes of the message named `kind`."""
    encoded: bytes = _CLASSES[kind](**message).SerializeToString()
    return encoded


async def write_protobuf(kind: str, message: Message, body: ResponseBody) -> None:
    """Append the bytes of a message to `body`. This may empty the message's lists.

    Raises:
        EtcdError: The response is too large.
    """
    if not body.is_large:
        body.append(encode(kind, message))
        return
    # In protobuf, a message is the concatenation of its fields, and a list that of its elements.
    for field in MESSAGES[kind]:
        value = message.get(field.name)
        if value is None:
            continue
        if field.kind in CONTAINERS:
            for inner in value if field.is_repeated else [value]:
                gap = body.leave_gap()
                start = body.size
                await write_protobuf(field.kind, inner, body)
                tag = field.number << 3 | _LENGTH_DELIMITED
                body.fill_gap(gap, _varint(tag) + _varint(body.size - start))
        else:
            for part in drain_in_batches(value) if field.is_repeated else [value]:
                body.append(encode(kind, {field.name: part}))
                del part  # only its encoded form is charged
                await body.pause()


def _varint(number: int) -> bytes:
    if number < 0x80:
        return bytes([number])
    return bytes([number & 0x7F | 0x80]) + _varint(number >> 7)


def decode(kind: str, encoded: bytes, parts_max: int = maxsize) -> Message:
    """Return the fields that are set. Raises `EtcdError` if the bytes are no such message, if it
    is nested more than 100 deep, or if its lists have more than `parts_max` elements in all."""
    try:
        parsed = _CLASSES[kind].FromString(encoded)
    except (DecodeError, UnicodeDecodeError):
        text = f"etcdserver: dkv: this is no {kind}, or it is nested too deeply"
        raise EtcdError(INVALID_ARGUMENT, text) from None
    return _as_dict(parsed, [parts_max])


def _as_dict(parsed: Any, parts_left: list[int]) -> Message:
    message = {}
    for descriptor, value in parsed.ListFields():
        name, is_repeated, is_message = _FIELDS[descriptor]
        if is_repeated:
            parts_left[0] -= len(value)
            if parts_left[0] < 0:
                raise EtcdError(INVALID_ARGUMENT, "etcdserver: too many operations in txn request")
            value = [_as_dict(part, parts_left) for part in value] if is_message else list(value)
        elif is_message:
            value = _as_dict(value, parts_left)
        message[name] = value
    return message
