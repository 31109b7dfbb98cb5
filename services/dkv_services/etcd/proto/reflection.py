"""Helpers that inspect protobuf messages of any type."""

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from dkv_services.etcd.proto import etcd_pb2 as pb

_ARENA_BYTES = 1_000  # Protobuf allocates a memory pool (arena) for each top-level message.
_TXN_PART_BYTES = 400  # Generous estimate for a compare or an operation, without its data.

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
    """Estimate the memory of a request, or of a response without repeated fields.

    Only a transaction can take much more memory than its size on the wire.
    """
    parts = _count_txn_parts(message) if type(message) is pb.TxnRequest else 0
    return _ARENA_BYTES + message.ByteSize() + parts * _TXN_PART_BYTES


def _count_txn_parts(txn: pb.TxnRequest) -> int:
    count = len(txn.compare)
    for op in txn.success[:] + txn.failure[:]:
        count += 1 + (_count_txn_parts(op.request_txn) if op.HasField("request_txn") else 0)
    return count
