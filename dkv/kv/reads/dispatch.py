"""Answer reads: some at once, and those that may take long in steps."""

from collections.abc import Callable
from typing import Any

from dkv.errors import Code
from dkv.kv.reads.backup import backup_part
from dkv.kv.reads.history import key_history
from dkv.kv.reads.list_keys import list_keys
from dkv.kv.reads.list_leases import list_leases
from dkv.kv.reads.space import space_usage
from dkv.kv.reads.txn import FILL, of_executed, older_get, read_only, txn_of
from dkv.kv.reads.watch_poll import watch_from_now
from dkv.kv.response import OperationRejectedError, pack_rejection, pack_response
from dkv.kv.state import State
from dkv.kv.steps import Steps
from dkv.messages.entries import Caller
from dkv.protocol.operations import InvalidRequestError, named_arguments


def execute_read(state: State, op: tuple[Any, ...], caller: Caller) -> Steps[bytes]:
    """Return the packed answer to a read that the gateway has checked. Gets of the present state
    are answered by `get.py`."""
    name = op[0]
    try:
        if name == FILL:
            txn = txn_of(state, op[1])
            objection = state.access.denial_reason(
                caller, ("txn", txn)
            )  # its leases do not matter now
            return (yield from of_executed(state, txn, op[2], objection))
        if name == "read":
            op = name, txn_of(state, op[1])
        if denial := state.check_access(caller, op):
            raise InvalidRequestError(Code.DENIED, denial.message())
        if name == "access":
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
        if name == "leases":
            return list_leases(state, named_arguments(op), caller)
        if name in _AT_ONCE:
            return _AT_ONCE[name](state, named_arguments(op))
        return (yield from _LONG[name](state, named_arguments(op)))
    except InvalidRequestError as error:
        return pack_rejection(error.code, state.revision, error.message)
    except OperationRejectedError as refused:
        return refused.pack_response(state.revision)


def _hash(state: State, fields: dict[str, Any]) -> bytes:
    index = fields["index"] or state.applied_index
    if index > state.applied_index:
        raise InvalidRequestError(
            Code.FUTURE_REVISION, f"this node has applied {state.applied_index}"
        )
    if state.applied_index - index >= len(state.recent_hashes):
        message = f"this node no longer remembers the state hash at entry {index}"
        raise InvalidRequestError(Code.COMPACTED, message)
    state_hash = state.recent_hashes[index - state.applied_index - 1]
    return pack_response(state.revision, ((index, f"{state_hash:016x}"),))


_AT_ONCE: dict[str, Callable[[State, dict[str, Any]], bytes]] = {
    "hash": _hash,
    "watch": watch_from_now,
    "snapshot": backup_part,
}
_LONG: dict[str, Callable[[State, dict[str, Any]], Steps[bytes]]] = {
    "get": older_get,
    "list": list_keys,
    "read": read_only,
    "history": key_history,
    "space": space_usage,
}
