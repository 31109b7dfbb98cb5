"""Every operation, argument and part of a transaction declares what it touches.

An argument that names neither a key nor a lease is listed here, so somebody has thought about it.
"""

from typing import Any

import pytest
from msgspec.structs import replace

from dkv.kv.access import UNRESTRICTED, _argument_scopes
from dkv.messages.entries import Caller
from dkv.protocol.ops import OPERATIONS, from_wire
from dkv.protocol.schema import Argument, OperationKind, Role, Scope
from dkv.protocol.txn import _ALLOWED, TARGETS, Compare, TxnBody

_HARMLESS = {
    *("value", "by", "ttl_ms", "session", "id", "certificate"),
    *("expected", "keep_lease", "keep_value", "stamp"),  # of the key beside them
    *("token", "cursor", "limit", "depth"),  # within the range beside them
    *("revision", "index", "serializable", "wait_ms"),
    *("keys_only", "count_only", "full", "total", "only", "previous", "access"),
}
_SECOND_HALVES = {Scope.RANGE: "end", Scope.SOURCE: "move"}
_FILTERED = {("leases", "lease")}  # its answer has only what the caller may see


def undeclared(kind: OperationKind) -> list[str]:
    """Return the row's name if it declares nothing, and the arguments that do not."""
    declared = {each.scope for each in kind.arguments} - {None, Scope.NOTHING}
    known = _HARMLESS | {name for touch, name in _SECOND_HALVES.items() if touch in declared}
    is_for_admins = kind.role is Role.ADMIN or kind.allows_nodes
    found = [] if kind.scope or declared else [kind.name]
    for each in kind.arguments:
        is_harmless = each.name in known or (kind.name, each.name) in _FILTERED
        is_silent = each.type is bytes and each.scope is None
        if is_silent or not (each.scope in declared or is_harmless or is_for_admins):
            found.append(each.name)
    return found


def test_every_row_and_argument_declares_what_it_touches() -> None:
    assert [(name, what) for name, row in OPERATIONS.items() for what in undeclared(row)] == []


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
def test_a_new_argument_is_noticed(argument: Argument) -> None:
    put = OPERATIONS["put"]
    assert undeclared(replace(put, arguments=(*put.arguments, argument))) == [argument.name]


def test_a_new_row_is_noticed_and_needs_all_keys_meanwhile() -> None:
    row = OperationKind("read", Role.READER, "array", name="dump")
    assert undeclared(row) == ["dump"]
    assert _argument_scopes(row) == (("", Scope.ALL),)


def parts() -> list[tuple[str, Any]]:
    """One of each compare and operation that a transaction can have, in each of its places."""
    found: list[tuple[str, Any]] = []
    for target, kind in TARGETS.items():
        found += [
            ("compares", Compare(target, "=", kind(), *keys)) for keys in ((b"k",), (b"k", b"l"))
        ]
    for name in sorted(_ALLOWED - {"txn"}):
        values = [b"k" if x.type is bytes else 1 for x in OPERATIONS[name].arguments if x.required]
        found += [
            (field, from_wire((name, *values)))
            for field in TxnBody.__struct_fields__
            if field != "compares"
        ]
    return found


def test_no_part_of_a_transaction_is_open_to_a_name_without_grants() -> None:
    access = UNRESTRICTED.require(True)
    caller = Caller("web")
    empty = TxnBody((), (), ())
    assert not access.denial_reason(caller, empty)
    for field, part in parts():
        alone = replace(empty, **{field: (part,)})
        nested = (alone,)
        for body in (alone, replace(empty, then=nested), replace(empty, otherwise=nested)):
            assert access.denial_reason(caller, body), body
