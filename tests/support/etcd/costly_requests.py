"""Builds an expensive request for any etcd method, on the keys under `LARGE_PREFIX`."""

from google.protobuf.descriptor import Descriptor, FieldDescriptor

from dkv._limits import MAX_TXN_LIST_LENGTH
from dkv._protocol.ranges import end_of_prefix
from dkv_services.etcd.proto import etcd_pb2 as pb
from dkv_services.etcd.proto.reflection import is_repeated
from tests.support.etcd.messages import MessageDict

ADMIN = "root"
ATTACKER_LEASE = 666
LARGE_PREFIX = b"attacker/large/"

# Field values, by name and type, that the attacker is allowed to use and that cause the most work.
_COSTLY_VALUES = {
    ("key", FieldDescriptor.TYPE_BYTES): LARGE_PREFIX,
    ("range_end", FieldDescriptor.TYPE_BYTES): end_of_prefix(LARGE_PREFIX),
    ("value", FieldDescriptor.TYPE_BYTES): bytes(1_000),
    ("name", FieldDescriptor.TYPE_BYTES): LARGE_PREFIX.rstrip(b"/"),
    ("name", FieldDescriptor.TYPE_STRING): ADMIN,
    ("password", FieldDescriptor.TYPE_STRING): "wrong",
    ("ID", FieldDescriptor.TYPE_INT64): ATTACKER_LEASE,
    ("lease", FieldDescriptor.TYPE_INT64): ATTACKER_LEASE,
    ("start_revision", FieldDescriptor.TYPE_INT64): 1,
    ("prev_kv", FieldDescriptor.TYPE_BOOL): True,
    ("fragment", FieldDescriptor.TYPE_BOOL): True,
    ("keys", FieldDescriptor.TYPE_BOOL): True,
}


def costly_request(descriptor: Descriptor) -> MessageDict:
    """Fill in a message from its schema, so that a new method needs no code here."""
    request: MessageDict = {}
    for field in descriptor.fields:
        if field.message_type is pb.Compare.DESCRIPTOR:
            continue
        if field.message_type:
            inner = costly_request(field.message_type)
            request[field.name] = [inner] * MAX_TXN_LIST_LENGTH if is_repeated(field) else inner
        elif (field.name, field.type) in _COSTLY_VALUES:
            request[field.name] = _COSTLY_VALUES[field.name, field.type]
        if field.containing_oneof:
            break
    return request
