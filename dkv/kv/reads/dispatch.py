"""Answer reads: some at once, and those that may take long in steps."""

from collections.abc import Callable
from typing import Any

from msgspec import ValidationError
from msgspec.msgpack import Decoder

from dkv.errors import Code
from dkv.kv.reads.backup import backup_part
from dkv.kv.reads.history import key_history
from dkv.kv.reads.list_keys import list_keys
from dkv.kv.reads.list_leases import list_leases
from dkv.kv.reads.space import space_usage
from dkv.kv.reads.txn import FILL, Fill, of_executed, older_get, read_only, txn_of
from dkv.kv.reads.watch_poll import watch_from_now
from dkv.kv.response import OperationRejectedError, pack_rejection, pack_response
from dkv.kv.state import State
from dkv.kv.steps import Steps
from dkv.messages.entries import Caller
from dkv.packing import unpack_fast
from dkv.protocol import ops
from dkv.protocol.errors import InvalidRequestError
from dkv.protocol.schema import Operation
from dkv.protocol.txn import Txn

_decode_gets = Decoder(tuple[ops.Get, ...]).decode


def decode_reads(packed: bytes) -> tuple[Operation | Fill, ...]:
    """Decode the array of read operations that the gateway has validated."""
    try:
        return _decode_gets(packed)
    except ValidationError:  # These are other reads, or gets with nil arguments.
        raw_ops = unpack_fast(packed, use_list=False)
    match raw_ops:
        case [(name, body, response)] if name == FILL:
            return (Fill(body, response),)
    return tuple(map(ops.from_wire, raw_ops))


def execute_read(state: State, op: Operation | Txn | Fill, caller: Caller) -> Steps[bytes]:
    """Return the packed answer to a read that the gateway has checked. Gets of the present state
    are answered by `get.py`."""
    try:
        if isinstance(op, Fill):
            txn = txn_of(state, op.body)
            objection = state.access.denial_reason(caller, txn)  # its leases do not matter now
            return (yield from of_executed(state, txn, op.response, objection))
        if isinstance(op, ops.Read):
            op = txn_of(state, op.body)
        if denial := state.check_access(caller, op):
            raise InvalidRequestError(Code.DENIED, denial.message())
        if isinstance(op, ops.Access):
            state.budget.charge(
                (len(state.access.principals) + len(state.access.revoked) + len(state.access.users))
                // 8
            )
            return pack_response(
                state.revision,
                (
                    state.access.to_dict(caller)
                    | {"version": state.access.version, "level": state.checker.level},
                ),
            )
        if isinstance(op, ops.Leases):
            return list_leases(state, op, caller)
        if type(op) in _AT_ONCE:
            return _AT_ONCE[type(op)](state, op)
        return (yield from _LONG[type(op)](state, op))
    except InvalidRequestError as error:
        return pack_rejection(error.code, state.revision, error.message)
    except OperationRejectedError as refused:
        return refused.pack_response(state.revision)


def _hash(state: State, op: ops.Hash) -> bytes:
    index = op.index or state.applied_index
    if index > state.applied_index:
        raise InvalidRequestError(
            Code.FUTURE_REVISION, f"this node has applied {state.applied_index}"
        )
    if state.applied_index - index >= len(state.recent_hashes):
        message = f"this node no longer remembers the state hash at entry {index}"
        raise InvalidRequestError(Code.COMPACTED, message)
    state_hash = state.recent_hashes[index - state.applied_index - 1]
    return pack_response(state.revision, ((index, f"{state_hash:016x}"),))


_AT_ONCE: dict[type, Callable[[State, Any], bytes]] = {
    ops.Hash: _hash,
    ops.Watch: watch_from_now,
    ops.Snapshot: backup_part,
}
_LONG: dict[type, Callable[[State, Any], Steps[bytes]]] = {
    ops.Get: older_get,
    ops.List: list_keys,
    Txn: read_only,
    ops.History: key_history,
    ops.Space: space_usage,
}
