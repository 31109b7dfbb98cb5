"""The keys that an operation accesses, which follow from the `Scope` of its arguments."""

from collections.abc import Iterator
from typing import Any, NamedTuple

from dkv._protocol import ops
from dkv._protocol.ops import OPERATIONS
from dkv._protocol.ranges import end_of_prefix
from dkv._protocol.schema import Operation, OperationKind, Scope
from dkv._protocol.txn import TxnBody, TxnCompare


class KeyAccess(NamedTuple):
    """Read or write access to the keys in [start, end). An empty `end` means unbounded."""

    start: bytes
    end: bytes
    write: bool

    def includes(self, other: KeyAccess) -> bool:
        """Return whether this permits everything that `other` does."""
        is_covering = self.start <= other.start and (not self.end or b"" < other.end <= self.end)
        return is_covering and self.write >= other.write


def argument_scopes(kind: OperationKind) -> tuple[tuple[str, Scope], ...]:
    """Return the name and scope of each argument that needs a permission.

    An operation that declares no scope is treated as accessing all keys.
    """
    scopes = []
    for argument in kind.arguments:
        scope = argument.scope or (Scope.ALL if argument.type is bytes else Scope.NOTHING)
        if scope is not Scope.NOTHING:
            scopes.append((argument.name, scope))
    if kind.scope is not Scope.NOTHING and (kind.scope or not scopes):
        scopes.append(("", Scope.ALL))
    return tuple(scopes)


SCOPES_BY_OPERATION = {name: argument_scopes(kind) for name, kind in OPERATIONS.items()}


def needed_access(op: Operation | TxnBody) -> Iterator[KeyAccess]:
    """Yield the access to keys that an operation needs, or both branches of a transaction."""
    for part in op.parts() if isinstance(op, TxnBody) else (op,):
        yield from _needed_by_part(part)


def _needed_by_part(part: Operation | TxnCompare) -> Iterator[KeyAccess]:
    if isinstance(part, TxnCompare):
        yield KeyAccess(part.key, part.key + b"\0" if part.end is None else part.end, write=False)
        return
    for argument, scope in SCOPES_BY_OPERATION[part.kind.name]:
        if scope is not Scope.LEASE and not is_unset(part, argument, scope):
            is_only_read = type(part) is ops.Copy and scope is Scope.SOURCE and not part.move
            write = part.kind.route == "write" and not is_only_read
            yield KeyAccess(*key_range(part, argument, scope), write)


def is_unset(op: Operation, argument: str, scope: Scope) -> bool:
    """Return whether an argument is optional and empty, and so refers to no key."""
    is_optional = type(op) is ops.Take or (type(op) is ops.Watch and scope is Scope.LOCK)
    return is_optional and not getattr(op, argument)


def key_range(op: Any, argument: str, scope: Scope) -> tuple[bytes, bytes]:
    """Return the key range that an argument of an operation refers to."""
    start = getattr(op, argument, b"")
    if scope is Scope.KEY:
        # A sequential put appends a suffix to its key.
        is_prefix = type(op) is ops.Put and op.sequential
        return start, end_of_prefix(start) if is_prefix else start + b"\0"
    if scope is Scope.RANGE:
        return start, op.end
    if scope in (Scope.PREFIX, Scope.SOURCE):
        return start, end_of_prefix(start)
    if scope is Scope.LOCK:
        return start + b"/", end_of_prefix(start + b"/")
    return b"", b""
