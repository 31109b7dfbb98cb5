"""Helpers that inspect protobuf messages of any type."""

from typing import Any

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from dkv.etcd.proto import etcd_pb2 as pb

_ARENA_BYTES = 1_000  # Protobuf allocates a memory pool (arena) for each top-level message.
_CONTAINER_BYTES = 200  # Generous estimate for a nested message or a repeated field.
_SCALAR_BYTES = 8

# Messages nested in a response that can contain long lists. The codecs encode them field by field.
LARGE_NESTED_TYPES = frozenset(
    message_type.DESCRIPTOR
    for message_type in (pb.ResponseOp, pb.TxnResponse, pb.RangeResponse, pb.DeleteRangeResponse)
)


def is_repeated(field: FieldDescriptor) -> bool:
    """Return whether a field is repeated."""
    # Neither `label` nor `is_repeated` exists in all supported versions of protobuf.
    return isinstance(field.default_value, list)


def count_list_elements(message: Message, limit: int) -> int:
    """Count the elements of all repeated fields recursively, stopping early above `limit`."""
    count = 0
    for field, value in message.ListFields():
        if is_repeated(field):
            count += len(value)
        if field.message_type is not None:
            for nested in value if is_repeated(field) else [value]:
                if count > limit:
                    return count
                count += count_list_elements(nested, limit - count)
    return count


def estimate_message_bytes(message: Message) -> int:
    """Estimate a message's size in memory, which can be 100 times its size on the wire."""
    return _ARENA_BYTES + _estimate_value_bytes(message)


def _estimate_value_bytes(value: Any) -> int:
    if isinstance(value, (bytes, str)):
        return len(value)
    if isinstance(value, int):
        return _SCALAR_BYTES
    if isinstance(value, Message):
        value = [field_value for _field, field_value in value.ListFields()]
    return _CONTAINER_BYTES + sum(map(_estimate_value_bytes, value))
