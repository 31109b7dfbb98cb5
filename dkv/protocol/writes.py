"""What the writes of a request are called, and what they ask of the cluster.

A request may hold invalid operations beside valid ones, because it must stay as the client sent it.
So the functions here take any operation, and none returns text of the sender.
"""

from typing import Any

from dkv.errors import Code
from dkv.limits import MAX_CONDITION_BYTES
from dkv.protocol.checking import Checker
from dkv.protocol.frames import Op
from dkv.protocol.operations import TABLE, InvalidRequestError
from dkv.protocol.txn import Traits, Txn, copies, parts_within, read_txn, traits_of

UNKNOWN = "unknown"  # the name of every operation that the table does not have
_PLAIN = Traits()
_GROWING = Traits(grows=True)
_ALONE = (
    "in a session, a write must be alone in its message if it copies or keeps values, or is a "
    "transaction with reads or ranges"
)


def name_of(op: Any) -> str:
    """Return an operation's name in the table, or UNKNOWN."""
    if type(op) is tuple and op and type(op[0]) is str and op[0] in TABLE:
        return op[0]
    return UNKNOWN


def traits_of_writes(ops: tuple[Op, ...], newest: Checker) -> Traits:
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
                unread = parts_within(op[1])
                txn = read_txn(op[1], newest)
                traits = traits_of(txn)
                carried += 0 if traits.grows else len(op[1]) - _deleted_key_bytes(txn)
            else:
                traits = Traits(grows=kind.grows, is_heavy=copies(op))
        except InvalidRequestError:
            if len(ops) == 1:
                raise
            grows = True
            parts = parts + unread
            continue
        grows |= traits.grows or carried > MAX_CONDITION_BYTES
        if len(ops) == 1:
            return traits if traits.grows == grows else traits._replace(grows=grows)
        if traits.is_alone:
            raise InvalidRequestError(Code.BAD_REQUEST, _ALONE)
        revokes |= traits.revokes
        parts += traits.parts
    if parts:
        return Traits(grows=grows, revokes=revokes, parts=parts)
    return _GROWING if grows else _PLAIN


def _deleted_key_bytes(txn: Txn) -> int:
    return sum(len(part[1]) for part in txn.parts() if part[0] == "delete")
