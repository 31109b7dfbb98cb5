"""Who may do what: grants on prefixes, revoked certificates, users, and the one check.

All of it is one record of the state, and an immutable value: a change makes a new `Access`. The
check knows no operation by name. It follows what the table of operations declares (`Scope`), and
takes whatever declares nothing as touching all keys. docs/access.md has the rules for users.
"""

from bisect import bisect_right
from collections.abc import Iterable, Mapping
from hashlib import sha256
from types import MappingProxyType
from typing import Any, NamedTuple
from zlib import crc32

from dkv.errors import Code
from dkv.host.text import printable
from dkv.ids import is_valid_name
from dkv.kv.leases import LeaseRecord
from dkv.kv.response import OperationRejectedError
from dkv.limits import MAX_GRANT_BYTES, MAX_RESERVED_REVOCATIONS, MAX_REVOCATIONS, MAX_USERS
from dkv.messages.entries import NO_CERTIFICATE, Caller
from dkv.packing import pack, unpack
from dkv.protocol import ops
from dkv.protocol.ops import OPERATIONS
from dkv.protocol.ranges import end_of_prefix
from dkv.protocol.schema import Operation, OperationKind, Scope
from dkv.protocol.txn import TARGETS, Compare, Txn
from dkv.security.certificate import CLIENT_ROLES

_ROW_BYTES = 20  # what a name or a grant counts beside its texts
# in a sentence
_SHOWN_PREFIXES = 8
_SHOWN_BYTES = 80
_NO_LEASES: Mapping[int, LeaseRecord] = MappingProxyType({})
_NO_TOKEN_KEYS: Mapping[str, bytes] = MappingProxyType({})
# an enum's members are slow
_KEY = Scope.KEY
_LEASE = Scope.LEASE
_NOTHING = Scope.NOTHING


class Grant(NamedTuple):
    """The right to read, or to read and write, all keys with a prefix. `wall` is Unix ms."""

    prefix: bytes
    write: bool
    author: str
    wall: int


class Revocation(NamedTuple):
    """Revokes the certificates of `name` up to `serial`, and all of `key` if that is not empty.
    They have all ended at `until` (Unix seconds). `wall` is Unix ms."""

    name: str
    serial: int
    until: int
    key: bytes
    author: str
    wall: int

    @property
    def identity(self) -> tuple[str, int, str, bytes]:
        """Name, serial, author and key. No two revocations of a cluster have the same."""
        return self.name, self.serial, self.author, self.key


class User(NamedTuple):
    """A name that may use the etcd port. `password` is a hash, or empty. `serial` says when that
    was set, and `wall` when anything was (Unix ms)."""

    name: str
    role: str
    password: str
    serial: int
    author: str
    wall: int

    @property
    def password_id(self) -> bytes:
        """Identifies the current password, also among those of an earlier user of this name. The
        serial alone would not: two changes in one millisecond have the same."""
        return sha256(pack((self.name, self.serial, self.password))).digest()


class Permissions:
    """The grants of a name. `bounds` has the ranges that it may read, and those that it may
    write."""

    def __init__(self, grants: Iterable[Grant]) -> None:
        self.grants = tuple(sorted(grants))
        self.bounds = _bounds(self.grants), _bounds([each for each in self.grants if each.write])
        self.size = sum([_ROW_BYTES + len(each.prefix) + len(each.author) for each in self.grants])
        self._summary = ""

    def summary(self) -> str:
        """Return the first grants as text. It is cached, because every denial repeats it."""
        if not self._summary:
            shown = [
                f"{'write' if each.write else 'read'} {_shown(each.prefix)}"
                for each in self.grants[:_SHOWN_PREFIXES]
            ]
            more = ", …" if len(self.grants) > _SHOWN_PREFIXES else ""
            self._summary = (", ".join(shown) or "do nothing") + more
        return self._summary

    def covers(self, start: bytes, end: bytes, write: bool) -> bool:
        """Whether the grants together cover a range. An empty `end` is the end of all keys."""
        bounds = self.bounds[write]
        place = bisect_right(bounds, start)
        return place % 2 == 1 and (place == len(bounds) or b"" < end <= bounds[place])


def _bounds(grants: Iterable[Grant]) -> list[bytes]:
    """Return start, end, start, … of the ranges of sorted grants, with neighbours joined. The last
    range lacks its end if it has none."""
    bounds: list[bytes] = []
    for grant in grants:
        end = end_of_prefix(grant.prefix)
        if not bounds or bounds[-1] < grant.prefix:
            bounds += (grant.prefix, end)
        elif not end or bounds[-1] < end:
            bounds[-1] = end
        if not end:
            return bounds[:-1]
    return bounds


_NO_RIGHTS = Permissions(())


class Revoked(NamedTuple):
    """The caller's credentials are no longer valid."""

    caller: Caller

    def message(self) -> str:
        if self.caller.user_role:
            name = self.caller.name
            return f"the user {name} was removed, revoked or given another role or password"
        return f"this certificate of {self.caller.name} is revoked"


class ForeignLease(NamedTuple):
    """The lease belongs to another user."""

    name: str
    lease: int

    def message(self) -> str:
        return f"{self.name} may not use lease {self.lease:x}, which another name has granted"


class MissingGrant(NamedTuple):
    """No grant covers `keys`, a start and an end. None means that any grant would have done."""

    name: str
    granted: str  # the summary of the grants that the user has
    operation: str
    write: bool
    keys: tuple[bytes, bytes] | None

    def message(self) -> str:
        keys = "any key" if self.keys is None else _shown_range(*self.keys)
        return (
            f"{self.name} has no grant to {'write' if self.write else 'read'} {keys}, which "
            f"{'a compare' if self.operation in TARGETS else self.operation} needs; "
            f"it may {self.granted}"
        )


# Why an operation is not permitted. A message costs many times as much as the check, and a request
# can cause a thousand denials. So `message` is called only for those that somebody will read.
Denial = Revoked | ForeignLease | MissingGrant


def _plan(kind: OperationKind) -> tuple[tuple[str, Scope], ...]:
    """Return the name and scope of each argument that needs a permission.

    An operation that declares no scope is treated as accessing all keys.
    """
    scopes = []
    for argument in kind.arguments:
        scope = argument.scope or (Scope.ALL if argument.type is bytes else _NOTHING)
        if scope is not _NOTHING:
            scopes.append((argument.name, scope))
    if kind.scope is not _NOTHING and (kind.scope or not scopes):
        scopes.append(("", Scope.ALL))
    return tuple(scopes)


_PLANS = {name: _plan(kind) for name, kind in OPERATIONS.items()}


class Access:
    """`names` has the names that are restricted to their grants. If `required`, all others are
    restricted too, and have none. Admins are never restricted. `token_keys` has the public key
    that verifies a user's tokens, from the first login with its current password on."""

    def __init__(
        self,
        required: bool,
        names: dict[str, Permissions],
        revoked: tuple[Revocation, ...],
        users: Iterable[User] = (),
        token_keys: Mapping[str, bytes] = _NO_TOKEN_KEYS,
    ) -> None:
        self.required = required
        self.principals = MappingProxyType(names)
        self.revoked = revoked
        self.users = MappingProxyType({each.name: each for each in users})
        self.token_keys = MappingProxyType(dict(token_keys))
        self._version = 0  # until somebody asks
        self._serials = {each.name: each.serial for each in sorted(revoked)}  # the highest stays
        self._keys = {each.key for each in revoked if each.key}

    # -- the check -------------------------------------------------------------------------------
    def is_revoked(self, caller: Caller) -> bool:
        """Whether its certificate is revoked, or its user no longer has that role or password."""
        if caller.user_role:
            if self.user_role(caller.name) != caller.user_role:
                return True
            if caller.key and caller.key != self.users[caller.name].password_id:
                return True
        return caller.key in self._keys or caller.serial <= self._serials.get(caller.name, -1)

    def user_role(self, user: str) -> str:
        """Return a user's role; empty if there is no such user."""
        return self.users[user].role if user in self.users else ""

    def permissions_for(self, caller: Caller) -> Permissions | None:
        """Return the rights to which a caller is restricted; None if only its role limits it."""
        if caller.is_admin:
            return None
        return self.principals.get(caller.name, _NO_RIGHTS if self.required else None)

    def is_restricted(self, caller: Caller) -> bool:
        return self.permissions_for(caller) is not None

    def check(
        self, caller: Caller, op: Operation | Txn, leases: Mapping[int, LeaseRecord] = _NO_LEASES
    ) -> Denial | None:
        """Decide whether a caller may do an operation. The gateway has checked the role.

        Args:
            caller: Who asks.
            op: A valid operation, or the parsed body of a transaction.
            leases: The existing leases, by id.

        Returns:
            None if the operation is permitted.
        """
        if (self.revoked or caller.user_role) and self.is_revoked(caller):
            return Revoked(caller)
        if caller.is_admin:
            return None
        rights = self.principals.get(caller.name, _NO_RIGHTS if self.required else None)
        if isinstance(op, Operation):
            return _check(caller.name, rights, op, leases)
        for part in op.parts():
            if isinstance(part, Compare):
                denial = _check_compare(caller.name, rights, part)
            else:
                denial = _check(caller.name, rights, part, leases)
            if denial:
                return denial
        return None

    def denial_reason(self, caller: Caller, op: Operation | Txn) -> str:
        """Return the message of `check`'s denial, or "" if the operation is permitted."""
        denial = self.check(caller, op)
        return denial.message() if denial else ""

    # -- changes: each returns the new value, or this one if nothing changes ---------------------
    def grant(self, name: str, grant: Grant) -> "Access":
        """Raises `OperationRejectedError`, as the other changes do."""
        grants = self.principals.get(name, _NO_RIGHTS).grants
        if any(each[:2] == grant[:2] for each in grants):
            return self
        return self._with(name, Permissions((*grants, grant)))

    def remove(self, name: str, prefix: bytes | None, write: bool) -> "Access":
        """Remove one grant, or all if `prefix` is None. The name stays restricted."""
        grants = self.principals.get(name, _NO_RIGHTS).grants
        kept = [] if prefix is None else [each for each in grants if each[:2] != (prefix, write)]
        if len(kept) == len(grants) and (prefix is not None or name in self.principals):
            return self
        return self._with(name, Permissions(kept))

    def forget(self, name: str) -> "Access":
        names = self.principals.copy()
        return self if names.pop(name, None) is None else self._but(names=names)

    def require(self, on: bool) -> "Access":
        return self if on == self.required else self._but(required=on)

    def revoke(self, new: Revocation, caller: Caller = NO_CERTIFICATE) -> "Access":
        """Add a revocation, and drop those that have expired.

        A stolen admin key must not become irrevocable by filling the list. So each author has a
        reserve beyond the limit, and a caller can always revoke itself: the attacker may have the
        same name. Revocations are not merged, so that the attacker's can be deleted one by one.
        """
        if not is_valid_name(new.name):
            raise OperationRejectedError(Code.INVALID)
        now_s = _earlier_clock_s(new)
        identity = new.identity
        kept = []
        for old in self.revoked:
            if old.identity == identity:
                if old.until >= new.until:
                    return self
            elif old.until >= now_s:
                kept.append(old)
        access = self._but(revoked=(*kept, new))
        reserved = [each for each in kept[MAX_REVOCATIONS:] if each.author == new.author]
        if len(reserved) >= MAX_RESERVED_REVOCATIONS and not access.is_revoked(caller):
            raise OperationRejectedError(Code.TOO_LARGE)
        return access

    def unrevoke(self, identity: tuple[str, int, str, bytes], caller: Caller) -> "Access":
        """Delete a revocation. The caller's certificate must be newer than it, which takes the
        CA's key. Otherwise two stolen admin keys could undo each other's revocation for ever."""
        found = [each for each in self.revoked if each.identity == identity]
        if not found:
            return self
        if caller.serial <= found[0].wall:
            raise OperationRejectedError(Code.DENIED)
        return self._but(revoked=tuple([each for each in self.revoked if each not in found]))

    def revoke_at_level_3(self, new: Revocation) -> "Access":
        """As `revoke`, but without a reserve, and merged with one of the same name and key."""
        if not is_valid_name(new.name):
            raise OperationRejectedError(Code.INVALID)
        now_s = _earlier_clock_s(new)
        kept = []
        for old in self.revoked:
            if (old.name, old.key) == (new.name, new.key):
                if old.serial >= new.serial and old.until >= new.until:
                    return self
                new = new._replace(
                    serial=max(old.serial, new.serial), until=max(old.until, new.until)
                )
            elif old.until >= now_s:
                kept.append(old)
        if len(kept) >= MAX_REVOCATIONS:
            raise OperationRejectedError(Code.TOO_LARGE)
        return self._but(revoked=(*kept, new))

    def set_user(
        self, name: str, role: str, password: str | None, author: str, wall: int
    ) -> "Access":
        """Add or change a user, or remove it if `role` is empty. The password None stays as it is.
        A new one is later than all revocations of the name, whatever the clocks say."""
        if not is_valid_name(name) or (role and role not in CLIENT_ROLES):
            raise OperationRejectedError(Code.INVALID)
        users = self.users.copy()
        old = users.pop(name, None)
        if role == self.user_role(name) and (old is None or password in (None, old.password)):
            return self
        if len(users) >= MAX_USERS and role:
            raise OperationRejectedError(Code.TOO_LARGE)
        serial = max(wall, self._serials.get(name, 0) + 1)
        if old is not None and password is None:
            password = old.password
            serial = old.serial
        added = [User(name, role, password or "", serial, author, wall)] if role else []
        token_keys = self.token_keys.copy()
        if not (added and old and added[0].password_id == old.password_id):
            token_keys.pop(name, None)
        return self._but(users=[*users.values(), *added], token_keys=token_keys)

    def set_token_key(self, name: str, password_id: bytes, key: bytes) -> "Access":
        """Store a token key, unless the password from which it was derived has changed since."""
        user = self.users.get(name)
        if user is None or not user.password or user.password_id != password_id:
            raise OperationRejectedError(Code.CONDITION_FAILED)
        if self.token_keys.get(name) == key:
            return self
        return self._but(token_keys=self.token_keys | {name: key})

    def _with(self, name: str, rights: Permissions) -> "Access":
        if not is_valid_name(name):
            raise OperationRejectedError(Code.INVALID)
        names = self.principals | {name: rights}
        if sum([_ROW_BYTES + len(each) + names[each].size for each in names]) > MAX_GRANT_BYTES:
            raise OperationRejectedError(Code.TOO_LARGE)
        return self._but(names=names)

    def _but(self, **changed: Any) -> "Access":
        kept: dict[str, Any] = {"required": self.required, "names": self.principals.copy()}
        kept |= {"revoked": self.revoked, "users": self.users.values()}
        kept["token_keys"] = self.token_keys
        return Access(**kept | changed)

    # -- as data ---------------------------------------------------------------------------------
    def to_dict(self, caller: Caller | None = None) -> dict[str, Any]:
        """Return the result of the operation `access`. Who is no admin sees only its own name,
        and no hash."""
        own = "" if caller is None or caller.is_admin else caller.name
        names = [
            (name, self.principals[name].grants) for name in self.principals if own in ("", name)
        ]
        revoked = [each for each in self.revoked if own in ("", each.name)]
        users = [each for each in self.users.values() if own in ("", each.name)]
        users = sorted([each._replace(password="") for each in users] if own else users)
        facts: dict[str, Any] = {
            "required": self.required,
            "names": sorted(names),
            "revoked": revoked,
            "users": users,
        }
        # These are no field of `User`, because dkv 0.4 cannot read longer rows.
        if self.token_keys and not own:
            facts["token_keys"] = sorted(self.token_keys.items())
        return facts

    @property
    def version(self) -> int:
        """A number above 1 that tells this value from others, on every node."""
        self._version = self._version or crc32(self.pack()) + 2
        return self._version

    def pack(self) -> bytes:
        """Return it as a record of the state (`dkv.kv.records`)."""
        return pack(self.to_dict())


UNRESTRICTED = Access(False, {}, ())  # of a new cluster: everybody has what its role gives


def _earlier_clock_s(revocation: Revocation) -> int:
    """Return the earlier of the admin's time (`serial`) and the leader's, in Unix seconds. One
    wrong clock must not expire other revocations, and so let an attacker in again."""
    return min(revocation.serial, revocation.wall) // 1_000


def access_from_dict(facts: Mapping[str, Any]) -> Access:
    """The reverse of `Access.facts`."""
    names = {name: Permissions(map(Grant._make, grants)) for name, grants in facts["names"]}
    revoked = map(Revocation._make, facts["revoked"])
    users = map(User._make, facts["users"])
    return Access(
        facts["required"], names, tuple(revoked), users, dict(facts.get("token_keys", ()))
    )


def unpack_access(packed: bytes) -> Access:
    """The reverse of `Access.pack`; `OPEN` for no bytes."""
    return access_from_dict(unpack(packed)) if packed else UNRESTRICTED


def _check(
    name: str, rights: Permissions | None, op: Operation, leases: Mapping[int, LeaseRecord]
) -> Denial | None:
    kind = op.kind
    for argument, scope in _PLANS[kind.name]:
        if scope is _LEASE:
            lease = getattr(op, argument)
            if lease and lease in leases and leases[lease].owner != name:
                return ForeignLease(name, lease)
            if lease and rights is not None and not rights.bounds[True]:
                return MissingGrant(name, rights.summary(), kind.name, True, None)
        elif rights is not None:
            start, end = _range(op, argument, scope)
            write = kind.route == "write"
            if type(op) is ops.Copy and scope is Scope.SOURCE:
                write = op.move
            if not rights.covers(start, end, write):
                return MissingGrant(name, rights.summary(), kind.name, write, (start, end))
    return None


def _check_compare(name: str, rights: Permissions | None, compare: Compare) -> Denial | None:
    end = compare.key + b"\0" if compare.end is None else compare.end
    if rights is None or rights.covers(compare.key, end, write=False):
        return None
    return MissingGrant(name, rights.summary(), compare.target, False, (compare.key, end))


def _range(op: Any, argument: str, scope: Scope) -> tuple[bytes, bytes]:
    """Return the key range that an argument of an operation refers to."""
    start = getattr(op, argument, b"")
    if scope is _KEY:
        return start, start + b"\0"
    if scope is Scope.RANGE:
        return start, op.end
    if scope in (Scope.PREFIX, Scope.SOURCE):
        return start, end_of_prefix(start)
    return b"", b""


# -- sentences -----------------------------------------------------------------------------------
def _shown_range(start: bytes, end: bytes) -> str:
    if end == end_of_prefix(start):
        return f"the prefix {_shown(start)}" if start else "all keys"
    if end == start + b"\0":
        return _shown(start)
    return f"the keys from {_shown(start)} " + (f"to {_shown(end)}" if end else "on")


def _shown(key: bytes) -> str:
    text = printable(key[:_SHOWN_BYTES].decode(errors="backslashreplace"))
    return f'"{text}…"' if len(key) > _SHOWN_BYTES else f'"{text}"'
