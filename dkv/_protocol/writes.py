"""Classify a write request before it is proposed, to find its cost and whether it needs space.

A request that "needs space" is rejected while disk space is low. Other requests, such as deletions,
are still accepted, so that users can free space.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from dkv._errors import Code
from dkv._limits import MAX_CONDITION_BYTES, MAX_TXN_LIST_LENGTH
from dkv._protocol import ops
from dkv._protocol.errors import InvalidRequestError
from dkv._protocol.schema import Operation, RawOp
from dkv._protocol.txn import (
    TxnBody,
    WriteFlags,
    classify_txn,
    copies_values,
    decode_txn,
    estimate_part_count,
    max_implicit_bytes,
)
from dkv._protocol.validation import Validator

_MUST_BE_ALONE_MESSAGE = (
    "this write must be sent in a separate request. Within a session, a write cannot be batched "
    "if it copies or keeps existing values, or if it is a transaction with reads, key ranges, or "
    f"more than {MAX_TXN_LIST_LENGTH} conditions or operations in a branch"
)


def classify_writes(writes: Sequence[Operation | RawOp], validator: Validator) -> WriteFlags:
    """Return what the operations of a request may do.

    A request needs space if it may store a value. But even a request that stores nothing is written
    to the Raft log in full, and could fill the disk that way. So it also needs space if it has an
    invalid operation, or transactions that are much larger than the keys that they delete.

    Args:
        writes: The operations. Those that failed validation are still in wire format. They may
            merely use a feature that the cluster has not enabled yet.
        validator: A validator that accepts all features, because the cluster may enable more of
            them before the request is applied.

    Raises:
        InvalidRequestError: The only operation is invalid, or one of several must be sent alone.
    """
    needs_space = False
    revokes = False  # Whether a transaction revokes a lease.
    overhead_bytes = 0
    implicit_bytes = 0
    parts = 0  # The number of compares and operations in all transactions.
    for op in writes:
        if type(op) is ops.Put and not op.ignore_value:
            needs_space = True
            continue
        try:
            if not isinstance(op, Operation):
                op = validator.parse(op)
            if isinstance(op, ops.Txn):
                txn = decode_txn(op.body, validator)
                flags = classify_txn(txn)
                if not flags.needs_space:
                    overhead_bytes += len(op.body) - _count_deleted_key_bytes(txn)
            else:
                # A heavy write can cause much work although its request is small.
                flags = WriteFlags(
                    needs_space=op.kind.needs_space,
                    is_heavy=copies_values(op),
                    implicit_bytes=max_implicit_bytes(op),
                )
        except InvalidRequestError:
            if len(writes) == 1:
                raise
            needs_space = True
            if isinstance(op, ops.Txn):
                parts += estimate_part_count(op.body)
            continue
        # The overhead is mostly compares (conditions), which grow the log but free no space.
        needs_space |= flags.needs_space or overhead_bytes > MAX_CONDITION_BYTES
        if len(writes) == 1:
            return replace(flags, needs_space=needs_space)
        if flags.must_be_alone:
            raise InvalidRequestError(Code.BAD_REQUEST, _MUST_BE_ALONE_MESSAGE)
        revokes |= flags.revokes
        parts += flags.parts
        implicit_bytes = max(implicit_bytes, flags.implicit_bytes)
    return WriteFlags(
        needs_space=needs_space, revokes=revokes, parts=parts, implicit_bytes=implicit_bytes
    )


def _count_deleted_key_bytes(txn: TxnBody) -> int:
    return sum(len(part.key) for part in txn.parts() if isinstance(part, ops.Delete))
