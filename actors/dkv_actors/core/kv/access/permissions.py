"""What a set of roles permits, and what an operation needs.

Each operation declares a `Scope` for its arguments, which says whether an argument names a key, a
range, a prefix or a lease. The permissions that it needs follow from the scopes and its
`BuiltInRole`.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from itertools import islice

from dkv._protocol import ops
from dkv._protocol.ops import OPERATIONS
from dkv._protocol.schema import BuiltInRole, Operation, OperationKind, Scope
from dkv._protocol.scopes import SCOPES_BY_OPERATION, KeyAccess, is_unset, key_range, needed_access
from dkv._protocol.txn import TxnBody, TxnCompare
from dkv_actors.core.kv.access.denials import Denial, ForeignLease, MissingPermission, MissingRole
from dkv_actors.core.kv.access.roles import ADMIN, BACKUP, Roles

_MAX_SHOWN_ROLES = 8
_ALL_KEYS = [b""]

# Takes a user, its permissions and a lease id, and returns whether it may use that lease.
LeaseCheck = Callable[[str, "Permissions", int], bool]


class Permissions:
    """The sum of some roles, indexed for fast checks.

    Attributes:
        is_admin: Whether everything is permitted.
        may_back_up: Whether snapshots are permitted.
        may_write: Whether any key is writable.
        reads_all: Whether every key is readable.
        writes_all: Whether every key is writable.
        denied_operations: The names of the operations that are denied whatever their arguments.
    """

    def __init__(self, roles: Roles) -> None:
        # No key is empty, so a range from the zero byte, as etcdctl sends it, has no lower bound.
        ranges = sorted(
            (b"" if row.start == b"\0" else row.start, row.end, row.write)
            for permissions in roles.values()
            for row in permissions
        )
        self._read_bounds = _merge_ranges((start, end) for start, end, _write in ranges)
        self._write_bounds = _merge_ranges((start, end) for start, end, write in ranges if write)
        self.is_admin = ADMIN in roles
        self.may_back_up = self.is_admin or BACKUP in roles
        self.may_write = bool(self._write_bounds)
        self.reads_all = self._read_bounds == _ALL_KEYS
        self.writes_all = self._write_bounds == _ALL_KEYS
        self.denied_operations = _denied_operations(self.is_admin, self.may_back_up, self.may_write)
        self._summary = ", ".join(islice(roles, _MAX_SHOWN_ROLES)) or "none"
        if len(roles) > _MAX_SHOWN_ROLES:
            self._summary += ", …"

    def covers(self, start: bytes, end: bytes, write: bool) -> bool:
        """Return whether the roles jointly cover [start, end). An empty `end` means unbounded."""
        bounds = self._write_bounds if write else self._read_bounds
        # Starts and ends alternate, so an odd index lies inside a granted range.
        index = bisect_right(bounds, start)
        return index % 2 == 1 and (index == len(bounds) or b"" < end <= bounds[index])

    def next_bound(self, key: bytes, write: bool) -> bytes:
        """Return the first key above `key` at which the permission changes, or empty if none."""
        bounds = self._write_bounds if write else self._read_bounds
        index = bisect_right(bounds, key)
        return bounds[index] if index < len(bounds) else b""

    def readable_range(self, key: bytes) -> tuple[bytes, bytes]:
        """Return the start and end of the widest readable range around a readable key."""
        bounds = self._read_bounds
        index = bisect_right(bounds, key)
        return bounds[index - 1], bounds[index] if index < len(bounds) else b""

    def check_kind(self, name: str, kind: OperationKind) -> Denial | None:
        """Return why the user `name` is denied every operation of this kind, or None."""
        if kind.name not in self.denied_operations:
            return None
        if kind.role is BuiltInRole.WRITER:
            return MissingPermission(name, self._summary, kind.name, True, None)
        return MissingRole(name, self._summary, kind.name, kind.allows_backup)

    def check(
        self, name: str, op: Operation | TxnBody, may_use_lease: LeaseCheck | None = None
    ) -> Denial | None:
        """Return why the user `name` is denied an operation, or None. See `Access.check`."""
        if self.is_admin:
            return None
        if not isinstance(op, Operation):
            return self._check_txn(name, op, may_use_lease)
        kind = op.kind
        for argument, scope in SCOPES_BY_OPERATION[kind.name]:
            if scope is Scope.LEASE:
                lease = getattr(op, argument)
                if lease and may_use_lease and not may_use_lease(name, self, lease):
                    return ForeignLease(name, lease)
            elif not self.writes_all and not is_unset(op, argument, scope):
                write = kind.route == "write"
                # A `copy` operation only reads its source keys, unless it moves them.
                if type(op) is ops.Copy and scope is Scope.SOURCE:
                    write = op.move
                if write or not self.reads_all:
                    start, end = key_range(op, argument, scope)
                    if not self.covers(start, end, write):
                        return MissingPermission(
                            name, self._summary, kind.name, write, (start, end)
                        )
        # This comes last, because a denial that names the keys is more helpful.
        return self.check_kind(name, kind) if kind.name in self.denied_operations else None

    def missing(self, op: Operation | TxnBody) -> Iterator[KeyAccess]:
        """Return all access to keys that an operation lacks. `check` stops at the first."""
        return (access for access in needed_access(op) if not self.covers(*access))

    def _check_txn(
        self, name: str, txn: TxnBody, may_use_lease: LeaseCheck | None
    ) -> Denial | None:
        # A denied read is reported last. A transaction often tests or reads the key that it writes,
        # and the advice to grant read access to it would only lead to the next denial.
        read_denial = None
        compare_denial = None
        for part in txn.parts():
            if isinstance(part, TxnCompare):
                compare_denial = compare_denial or self._check_compare(name, part)
            elif denial := self.check(name, part, may_use_lease):
                if not isinstance(denial, MissingPermission) or denial.write:
                    return denial
                read_denial = read_denial or denial
        return read_denial or compare_denial

    def _check_compare(self, name: str, compare: TxnCompare) -> Denial | None:
        end = compare.key + b"\0" if compare.end is None else compare.end
        if self.reads_all or self.covers(compare.key, end, write=False):
            return None
        return MissingPermission(name, self._summary, compare.target, False, (compare.key, end))


@cache
def _denied_operations(is_admin: bool, may_back_up: bool, may_write: bool) -> frozenset[str]:
    def is_permitted(kind: OperationKind) -> bool:
        if kind.role is BuiltInRole.ADMIN or kind.allows_nodes:
            return may_back_up if kind.allows_backup else is_admin
        return may_write or kind.role is not BuiltInRole.WRITER

    return frozenset(name for name, kind in OPERATIONS.items() if not is_permitted(kind))


def _merge_ranges(ranges: Iterable[tuple[bytes, bytes]]) -> list[bytes]:
    """Merge sorted ranges into a list of alternating starts and ends.

    The last end is omitted if that range is unbounded.
    """
    bounds: list[bytes] = []
    for start, end in ranges:
        if not bounds or bounds[-1] < start:
            bounds += (start, end)
        elif not end or bounds[-1] < end:
            bounds[-1] = end
        if not end:
            return bounds[:-1]
    return bounds
