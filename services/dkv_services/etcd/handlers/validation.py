"""Validation of KV requests, in the same order as in etcd. Every check raises `EtcdError`.

Clients recognize an error by its exact message, so the messages are etcd's, except where dkv has
a limit that etcd lacks.
"""

from bisect import bisect_left
from collections.abc import Iterable
from typing import NamedTuple

from dkv._limits import KIB
from dkv._protocol.ranges import KeyRange
from dkv_services.etcd.errors import NOT_FOUND, EtcdError, invalid_argument
from dkv_services.etcd.node_view import NodeView
from dkv_services.etcd.proto import etcd_pb2 as pb

KEY_NOT_FOUND = "key not found"
DUPLICATE_KEY = "duplicate key given in txn request"
_ETCD_MAX_PUT_BYTES = 1_536 * KIB  # etcd's limit for the key and value together.
# protobuf accepts any number for an enum field.
_SORT_ORDERS = pb.RangeRequest.SortOrder.values()
_SORT_TARGETS = pb.RangeRequest.SortTarget.values()
_COMPARE_TARGETS = pb.Compare.CompareTarget.values()
_COMPARE_RESULTS = pb.Compare.CompareResult.values()


class _WriteSet(NamedTuple):
    """The keys that some operations may put, and the ranges that they may delete."""

    puts: set[bytes]
    deletions: list[KeyRange]

    def update(self, other: _WriteSet) -> None:
        self.puts.update(other.puts)
        self.deletions.extend(other.deletions)


def check_key(key: bytes) -> None:
    """Reject an empty key."""
    if not key:
        raise invalid_argument("key is not provided")


def check_range(request: pb.RangeRequest) -> None:
    """Check the key and sort options of a range request."""
    check_key(request.key)
    if request.sort_order not in _SORT_ORDERS or request.sort_target not in _SORT_TARGETS:
        raise invalid_argument("invalid sort option")


def check_put(request: pb.PutRequest, node: NodeView) -> None:
    """Check the options of a `PutRequest`, and its size against the cluster's limits."""
    check_key(request.key)
    key_bytes = len(request.key)
    value_bytes = len(request.value)
    if value_bytes and request.ignore_value:
        raise invalid_argument("value is provided")
    if request.lease and request.ignore_lease:
        raise invalid_argument("lease is provided")
    max_total_bytes = max(node.max_value_bytes, _ETCD_MAX_PUT_BYTES)
    if value_bytes > node.max_value_bytes or key_bytes + value_bytes > max_total_bytes:
        raise invalid_argument("request is too large")
    if key_bytes > node.max_key_bytes:
        raise invalid_argument(
            f"key is too long ({key_bytes} bytes): dkv's limit is {node.max_key_bytes} bytes"
        )
    if request.lease:
        check_lease(request.lease)


def check_lease(lease: int) -> None:
    """Reject an ID that no lease can have."""
    if lease <= 0:
        raise EtcdError(NOT_FOUND, "etcdserver: requested lease not found")


def check_txn(request: pb.TxnRequest, node: NodeView) -> None:
    """Check both branches of a transaction, regardless of which will be taken."""
    _check_txn_ops(request, node, node.max_txn_ops)
    _check_txn_conflicts(request)


def _check_txn_ops(request: pb.TxnRequest, node: NodeView, max_ops: int) -> None:
    op_count = max(len(request.compare), len(request.success), len(request.failure))
    if op_count > max_ops:
        raise invalid_argument("too many operations in txn request")
    for compare in request.compare:
        check_key(compare.key)
        if compare.target not in _COMPARE_TARGETS or compare.result not in _COMPARE_RESULTS:
            raise invalid_argument("invalid compare target or result in txn request")
    for op in (*request.success, *request.failure):
        if op.HasField("request_put"):
            check_put(op.request_put, node)
        elif op.HasField("request_range"):
            check_range(op.request_range)
        elif op.HasField("request_delete_range"):
            check_key(op.request_delete_range.key)
        elif op.HasField("request_txn"):
            _check_txn_ops(op.request_txn, node, max_ops - op_count)
        else:
            raise invalid_argument(KEY_NOT_FOUND)


def _check_txn_conflicts(request: pb.TxnRequest) -> _WriteSet:
    """Check each branch separately, because only one runs. Return the writes of both."""
    writes = _check_branch_conflicts(request.success)
    writes.update(_check_branch_conflicts(request.failure))
    return writes


def _check_branch_conflicts(branch: Iterable[pb.RequestOp]) -> _WriteSet:
    """Reject a branch that puts a key twice, or both puts and deletes it. Return its writes."""
    branch_writes = _WriteSet(puts=set(), deletions=[])
    writes_by_op = []
    for op in branch:
        if op.HasField("request_put"):
            op_writes = _WriteSet(puts={op.request_put.key}, deletions=[])
        elif op.HasField("request_delete_range"):
            deletion = op.request_delete_range
            keys = KeyRange.from_etcd(deletion.key, deletion.range_end)
            op_writes = _WriteSet(puts=set(), deletions=[keys])
        elif op.HasField("request_txn"):
            op_writes = _check_txn_conflicts(op.request_txn)
        else:
            continue
        if not branch_writes.puts.isdisjoint(op_writes.puts):
            raise invalid_argument(DUPLICATE_KEY)
        branch_writes.update(op_writes)
        writes_by_op.append(op_writes)
    if branch_writes.puts and branch_writes.deletions:
        _check_deleted_puts(sorted(branch_writes.puts), writes_by_op)
    return branch_writes


def _check_deleted_puts(all_puts: list[bytes], writes_by_op: list[_WriteSet]) -> None:
    """Reject an operation that deletes a key which another operation puts."""
    for writes in writes_by_op:
        own_puts = sorted(writes.puts)
        for keys in writes.deletions:
            if _count_within(all_puts, keys) > _count_within(own_puts, keys):
                raise invalid_argument(DUPLICATE_KEY)


def _count_within(sorted_keys: list[bytes], keys: KeyRange) -> int:
    first = bisect_left(sorted_keys, keys.start)
    return bisect_left(sorted_keys, True, first, key=lambda key: not keys.contains(key)) - first
