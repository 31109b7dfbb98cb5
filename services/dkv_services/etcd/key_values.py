"""Conversion of items to etcd's `KeyValue` messages."""

from dkv.client import Item
from dkv_services.etcd.proto import etcd_pb2 as pb


def to_key_value(item: Item) -> pb.KeyValue:
    """Convert a dkv item to etcd's `KeyValue`."""
    key_value = pb.KeyValue()
    fill_key_value(key_value, item)
    return key_value


def fill_key_value(key_value: pb.KeyValue, item: Item) -> None:
    """Fill an empty `KeyValue` inside its parent, which is three times as fast as adding a copy."""
    key_value.key = item.key
    key_value.value = item.value or b""
    key_value.mod_revision = item.mod_revision
    key_value.create_revision = item.create_revision
    key_value.version = item.version
    if item.lease:
        key_value.lease = item.lease
