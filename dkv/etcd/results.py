"""Named fields for the result arrays of the node's operations (see docs/protocol.md)."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from dkv.client import Item
from dkv.etcd.proto import etcd_pb2 as pb

# The access version changes whenever the cluster's users or permissions change. A `watch` returns
# it only if the request includes the version that the caller knows. A caller that knows none
# yet sends this placeholder, which never equals a real version.
UNKNOWN_ACCESS_VERSION = 1

_ITEM_FIELDS = len(Item._fields)


def parse_item(fields: Sequence[Any]) -> Item:
    """Parse an item of a `list` result, ignoring any additional fields."""
    return Item(*fields[:_ITEM_FIELDS])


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


class ListResult(NamedTuple):
    """One page of the result of a `list` operation.

    Attributes:
        rows: The items, for `parse_item`.
        key_count: The number of keys in this page.
        token: Requests the next page; empty on the last page.
        total: The number of keys in this and all later pages, if the request set `total`.
        current_revision: The store's latest revision, if the request set `total`.
    """

    rows: Sequence[Sequence[Any]]
    key_count: int
    token: bytes
    total: int = 0
    current_revision: int = 0


class TxnResult(NamedTuple):
    """The result of a transaction. A nested transaction has only the first two fields.

    Attributes:
        succeeded: Whether all compares were true.
        results: One result for each operation of the branch that was taken.
        revision: The store's revision after the transaction.
        changes: The number of keys that were changed.
    """

    succeeded: bool
    results: Sequence[Any]
    revision: int = 0
    changes: int = 0


class WatchResult(NamedTuple):
    """The result of a `watch` poll.

    Attributes:
        events: The changes, in revision order.
        cursor: Continues the watch after these events.
        through_revision: All events up to this revision have been returned.
        is_complete: False if the events stop in the middle of a revision.
        access_version: The version of the cluster's users and permissions.
    """

    events: Sequence[Sequence[Any]]
    cursor: bytes
    through_revision: int
    is_complete: bool
    access_version: int


class LeaseRow(NamedTuple):
    """One lease in the result of `leases`. Its `keys` may continue on the next page."""

    id: int
    ttl_ms: int
    remaining_ms: int
    owner: str
    key_count: int
    keys: Sequence[bytes]
