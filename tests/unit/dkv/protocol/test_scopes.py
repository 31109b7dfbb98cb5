"""Every operation and argument declares its scope: the keys or leases that it accesses.

Permission checks rely on these declarations. A byte string may be a key, so one that claims to need
no permission must also be listed here.
"""

import pytest
from msgspec.structs import replace

from dkv._protocol.ops import OPERATIONS, from_wire
from dkv._protocol.schema import Argument, BuiltInRole, OperationKind, Scope
from dkv._protocol.scopes import argument_scopes
from dkv._protocol.txn import TARGETS, TxnBody, TxnCompare
from dkv_actors.core.kv.access import NO_RULES
from dkv_actors.core.messages.payloads import Caller

_BYTES_THAT_ARE_NO_KEYS = {
    *("value", "certificate"),
    "suffix",  # It extends the operation's key, which has a scope.
    *("token", "cursor"),  # These select within the operation's range, which has a scope.
}
# These extend the operation's prefixes, which have scopes.
_NAME_BOUNDS = {("take", "start"), ("take", "end")}
# These scopes also cover a second argument. RANGE is declared on a range's start and covers its
# `end`. SOURCE is declared on the prefix to copy, and covers the `move` flag, which deletes it.
_COMPANION_ARGUMENTS = {Scope.RANGE: "end", Scope.SOURCE: "move"}


def find_undeclared(kind: OperationKind) -> list[str]:
    """Return the names of the arguments, and of the operation itself, that lack a needed scope."""
    scopes = {argument.scope for argument in kind.arguments} - {None, Scope.NOTHING}
    companions = {name for scope, name in _COMPANION_ARGUMENTS.items() if scope in scopes}
    # `allows_nodes` marks an operation that is meant for cluster members and admins.
    is_for_admins = kind.role is BuiltInRole.ADMIN or kind.allows_nodes
    names = [] if kind.scope or scopes else [kind.name]
    for argument in kind.arguments:
        is_exempt = is_for_admins or argument.name in companions
        if argument.type is not bytes:
            is_declared = is_exempt or argument.scope is not None
        elif argument.scope is Scope.NOTHING:
            is_bound = (kind.name, argument.name) in _NAME_BOUNDS
            is_declared = is_exempt or is_bound or argument.name in _BYTES_THAT_ARE_NO_KEYS
        else:
            is_declared = argument.scope is not None
        if not is_declared:
            names.append(argument.name)
    return names


def test_every_operation_and_argument_declares_its_scope() -> None:
    undeclared = [
        (name, culprit) for name, kind in OPERATIONS.items() for culprit in find_undeclared(kind)
    ]
    assert not undeclared, (
        "say in dkv/_protocol/ops.py which keys or leases these give access to, with "
        "`Rules(scope=...)`. If none, use `Scope.NOTHING`, and add a byte string to "
        "_BYTES_THAT_ARE_NO_KEYS as well"
    )


@pytest.mark.parametrize(
    "argument",
    [
        Argument("other_key", bytes),
        Argument("other_key", bytes, scope=Scope.NOTHING),
        Argument("token", bytes),
        Argument("other_lease", int),
        Argument("with_children", bool),
    ],
)
def test_new_argument_without_scope_is_detected(argument: Argument) -> None:
    put = OPERATIONS["put"]
    assert find_undeclared(replace(put, arguments=(*put.arguments, argument))) == [argument.name]


def test_new_operation_without_scope_is_detected_and_requires_access_to_all_keys() -> None:
    kind = OperationKind("read", BuiltInRole.READER, list, name="dump")
    assert find_undeclared(kind) == ["dump"]
    assert argument_scopes(kind) == (("", Scope.ALL),)


def build_minimal_txns() -> list[TxnBody]:
    """Return one transaction for each kind of compare, and for each operation in each branch."""
    empty = TxnBody((), (), ())
    txns = []
    for target, declared in TARGETS.items():
        for keys in ((b"k",), (b"k", b"l")):
            compare = TxnCompare(target, "=", declared.operand_type(), *keys)
            txns.append(replace(empty, compares=(compare,)))
    branches = [field for field in TxnBody.__struct_fields__ if field != "compares"]
    for name, kind in OPERATIONS.items():
        if kind.txn_level is None or name == "txn":
            continue
        values = [
            b"k" if argument.type is bytes else 1
            for argument in kind.arguments
            if argument.required
        ]
        op = from_wire((name, *values))
        txns += [replace(empty, **{branch: (op,)}) for branch in branches]
    return txns


def test_every_part_of_transaction_is_denied_without_roles() -> None:
    caller = Caller("web")
    empty = TxnBody((), (), ())
    assert not NO_RULES.denial_reason(caller, empty)
    for txn in build_minimal_txns():
        nested = (txn,)
        for body in (txn, replace(empty, then=nested), replace(empty, otherwise=nested)):
            assert NO_RULES.denial_reason(caller, body), body
