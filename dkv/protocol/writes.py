"""What the writes of a request are called, and what they ask of the cluster.

A request may hold invalid operations beside valid ones, because it must stay as the client sent it.
So the functions here take any operation, and none returns text of the sender.
"""

from typing import Any

from dkv.errors import Code
from dkv.limits import MAX_CONDITION_BYTES
from dkv.protocol.frames import RawOp
from dkv.protocol.operations import OPERATIONS, InvalidRequestError
from dkv.protocol.txn import Txn, WriteFlags, classify_txn, copies, estimate_part_count, read_txn
from dkv.protocol.validation import Validator

UNKNOWN = "unknown"  # the name of every operation that the table does not have
_PLAIN = WriteFlags()
_GROWING = WriteFlags(needs_space=True)
_ALONE = (
    "in a session, a write must be alone in its message if it copies or keeps values, or is a "
    "transaction with reads or ranges"
)


def operation_name(op: Any) -> str:
    """Return an operation's name in the table, or UNKNOWN."""
    if type(op) is tuple and op and type(op[0]) is str and op[0] in OPERATIONS:
        return op[0]
    return UNKNOWN


def classify_writes(ops: tuple[RawOp, ...], newest: Validator) -> WriteFlags:
    """Return what the writes of a request may do at any feature level; `newest` checks by the
    highest one. Raises `InvalidRequestError` if one of several must be alone, or if the only one is invalid.

    The log holds every byte of a request, whatever comes of it. So a request also needs space if it
    has an invalid operation, or transactions that carry much more than the keys that they
    delete."""
    grows = revokes = False
    carried = parts = 0
    for op in ops:
        if op[0] == "put" and len(op) < 5:
            grows = True
            continue
        unread = 0
        try:
            kind = newest.check(op)
            if kind.name == "txn":
                unread = estimate_part_count(op[1])
                txn = read_txn(op[1], newest)
                traits = classify_txn(txn)
                carried += 0 if traits.needs_space else len(op[1]) - _deleted_key_bytes(txn)
            else:
                traits = WriteFlags(needs_space=kind.needs_space, is_heavy=copies(op))
        except InvalidRequestError:
            if len(ops) == 1:
                raise
            grows = True
            parts = parts + unread
            continue
        grows |= traits.needs_space or carried > MAX_CONDITION_BYTES
        if len(ops) == 1:
            return traits if traits.needs_space == grows else traits._replace(needs_space=grows)
        if traits.must_be_alone:
            raise InvalidRequestError(Code.BAD_REQUEST, _ALONE)
        revokes |= traits.revokes
        parts += traits.parts
    if parts:
        return WriteFlags(needs_space=grows, revokes=revokes, parts=parts)
    return _GROWING if grows else _PLAIN


def _deleted_key_bytes(txn: Txn) -> int:
    return sum(len(part[1]) for part in txn.parts() if part[0] == "delete")
