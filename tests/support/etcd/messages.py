"""etcd messages as plain dicts, which are convenient to write and compare in tests."""

from typing import Any

from google.protobuf.message import Message

from dkv_services.etcd.proto.reflection import is_repeated

MessageDict = dict[str, Any]


def to_dict(message: Message) -> MessageDict:
    """Convert a message to a dict of the fields that are set. Bytes and numbers are unchanged."""
    fields: MessageDict = {}
    for field, value in message.ListFields():
        if is_repeated(field):
            fields[field.name] = list(map(to_dict, value) if field.message_type else value)
        else:
            fields[field.name] = to_dict(value) if field.message_type else value
    return fields


def encode(message_type: type[Message], fields: MessageDict) -> bytes:
    """Serialize a dict as a protobuf message."""
    return message_type(**fields).SerializeToString()


def decode(message_type: type[Message], data: bytes) -> MessageDict:
    """Parse a protobuf message into a dict."""
    return to_dict(message_type.FromString(data))
