"""Read the backups that dkv 0.5 wrote. No other module knows that version.

Records and key versions are the same as today. What differs is the header of a snapshot (formats 2
to 4, chosen by its contents), the header of a repository's other objects (format 1), and the access
rules inside both. This module converts them, and describes the result to the operator.

Four other differences need no conversion:

- One write could span several revisions. Its versions all have the same time and are in the same
  object, so only a restore to an explicit revision can end inside it.
- The names of objects lack the term and the time of the earliest write, which are optional.
- An empty store could be at revision 0 instead of 1.
- A restore jumped to a revision of 15 digits. `dkv_actors.core.kv.revision_gaps` continues those.

The conversions raise `KeyError`, `TypeError` or `ValueError` for a malformed header.
"""

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from dkv._host.text import printable
from dkv._ids import ETCD_PORT_NAME
from dkv._packing import pack, unpack
from dkv._protocol.access import RangePermission, Revocation, User
from dkv._protocol.ranges import end_of_prefix
from dkv_actors.core.kv.access import (
    ADMIN,
    BUILT_IN_ROLES,
    READER,
    ROOT,
    WRITER,
    Access,
    format_range,
    personal_role,
    rename_reserved,
    unpack_access,
)
from dkv_actors.core.kv.leases import NO_OWNER

SNAPSHOT_FORMATS = (2, 3, 4)
SEGMENT_FORMAT = 1
ETCD_SNAPSHOT_FORMAT = 4  # The header inside a file of etcd's format had no format number.
# An extra field in converted rules. `unpack_access` ignores it, so it never reaches a cluster.
_CONVERTED = "converted"

_ON_ETCD_PORT_WARNING = (
    "0.5 refused these names on the etcd port, because their user was deleted or never "
    "existed. An X.509 certificate from your own CA now gets their grants. Before you open "
    "that port, run `dkvctl access user delete NAME` for each that is no longer a dkv client"
)
_BY_GRANTS_WARNING = (
    "their write grants now apply even if their certificate was a reader's. Narrow those with "
    "`dkvctl access remove` and `dkvctl access grant` before you reissue it"
)
_BY_USER_ROLES_WARNING = (
    "the roles of these etcd users now also apply to a dkv certificate with the same name. If "
    "that belongs to someone else, reissue it under another name"
)


def convert_snapshot_header(old: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of a `BackupHeader`. The cluster's limits are dropped."""
    return {
        "cluster_id": old["cluster"],
        "applied_index": old["index"],
        "term": old["term"],
        "revision": old["revision"],
        "compact_revision": old["compacted"],
        "id_sum": old["row_sum"],
        "state_hash": old["state_hash"],
        "session_count": old["sessions"],
        "timestamp_ms": old["wall"],
        "leases": _convert_leases(old["leases"]),
        "access": _convert_access(old["access"]),
        "gaps": old["gaps"],
    }


def convert_segment_header(old: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of a `SegmentHeader`."""
    return {
        "name": old["name"],
        "compact_revision": old["compacted"],
        "leases": _convert_leases(old["leases"]),
        "access": _convert_access(old["access"]),
    }


def _convert_leases(leases: Iterable[Any]) -> list[tuple[int, int, str]]:
    """Remove the owner from the leases of anonymous etcd clients."""
    return [
        (lease, ttl_ms, NO_OWNER if owner == ETCD_PORT_NAME else owner)
        for lease, ttl_ms, owner in leases
    ]


def is_converted_access(packed: bytes) -> bool:
    """Return whether the serialized access rules in a header were converted from those of 0.5."""
    return bool(packed) and _CONVERTED in unpack(packed)


def repack_access(packed: bytes, access: Access) -> bytes:
    """Serialize `access` in place of the rules `packed`, with any record of their conversion."""
    record = {_CONVERTED: unpack(packed)[_CONVERTED]} if is_converted_access(packed) else {}
    return pack(access.to_dict() | record)


class WidenedAccess(NamedTuple):
    """The names for which some credential permits more after the conversion than it did in 0.5.

    A backup does not record which certificates exist, so only the operator can tell who gains.

    Attributes:
        on_etcd_port: Names that had grants, but no etcd user, or a deleted one. The grants applied
            only to dkv certificates, and now apply to X.509 certificates too.
        by_user_roles: etcd users whose roles now apply to dkv certificates too.
        by_grants: Names whose grants are no longer capped by a certificate's role `reader`.
    """

    on_etcd_port: list[str]
    by_user_roles: list[str]
    by_grants: list[str]


def read_widened_access(packed: bytes) -> WidenedAccess:
    """Return who may have gained access, given serialized rules that `is_converted_access`."""
    return msgspec.convert(unpack(packed)[_CONVERTED], WidenedAccess)


def describe_converted_access(packed: bytes) -> str:
    """Return lines that say what each name may do, given rules that `is_converted_access`."""
    access = unpack_access(packed)
    lines = ["The access rules of dkv 0.5 were converted to roles:"]
    for name, user in sorted(access.users.items()):
        roles = "; ".join(f"{role} ({_describe_role(access, role)})" for role in user.roles)
        lines.append(printable(f"  {name}: {roles or 'no access'}"))
    lines += [
        "  any name not listed: no access",
        "A certificate's role no longer caps this access, but adds to it, so reissue the",
        "certificates of restricted clients without --role.",
    ]
    return "\n".join(lines)


def _describe_role(access: Access, role: str) -> str:
    if role == ADMIN:
        return "everything"
    permissions = [
        f"{'write' if row.write else 'read'} {format_range(row.start, row.end)}"
        for row in access.role_permissions(role)
    ]
    return ", ".join(permissions) or "nothing"


def list_access_warnings(packed: bytes) -> list[str]:
    """Return a warning for each way in which rules that `is_converted_access` may permit more."""
    widened = read_widened_access(packed)
    explanations = [
        (widened.on_etcd_port, _ON_ETCD_PORT_WARNING),
        (widened.by_grants, _BY_GRANTS_WARNING),
        (widened.by_user_roles, _BY_USER_ROLES_WARNING),
    ]
    return [
        printable(f"wider access for {', '.join(names)}: {explanation}")
        for names, explanation in explanations
        if names
    ]


class _OldGrant(NamedTuple):
    prefix: bytes
    write: bool
    author: str
    timestamp_ms: int


class _OldUser(NamedTuple):
    name: str
    role: str
    password: str
    serial: int
    author: str
    timestamp_ms: int


class _OldAccess(msgspec.Struct):
    """The rules of 0.5, in which a user's `role` was an upper bound.

    A name was further restricted to its grants and named roles if `required` was set, or if it had
    an entry in `names` or `user_roles`, even an empty one.
    """

    required: bool
    names: dict[str, list[_OldGrant]]
    revoked: tuple[Revocation, ...]
    users: list[_OldUser]
    role_users: list[_OldUser] = []  # The users with named roles were listed apart.
    roles: dict[str, tuple[RangePermission, ...]] = {}
    user_roles: dict[str, list[str]] = {}
    token_keys: dict[str, bytes] = {}
    auth_enabled: bool = False


def _parse_access(packed: bytes) -> _OldAccess:
    if packed == b"":
        return _OldAccess(required=False, names={}, revoked=(), users=[])
    fields = dict(unpack(packed))
    for name in fields.keys() & {"names", "roles", "user_roles", "token_keys"}:
        fields[name] = dict(fields[name])
    return msgspec.convert(fields, _OldAccess, builtin_types=[bytes])


def _convert_access(packed: bytes) -> bytes:
    old = _parse_access(packed)
    _free_reserved_role_names(old)
    # A name that had only grants was bounded by its certificate, which the backup does not know.
    old_users = {name: _OldUser(name, WRITER, "", 0, "restore", 0) for name in old.names}
    old_users |= {user.name: user for user in (*old.users, *old.role_users)}
    roles = dict(old.roles)
    users = []
    for name, user in old_users.items():
        assigned, personal = _convert_permissions(old, user)
        if personal:
            roles[personal_role(name)] = _merge_duplicates(personal)
            assigned.append(personal_role(name))
        users.append(
            User(
                name=name,
                roles=tuple(sorted(assigned)),
                password=user.password,
                serial=user.serial,
                author=user.author,
                timestamp_ms=user.timestamp_ms,
                token_key=old.token_keys.get(name, b""),
            )
        )
    access = Access(users=users, roles=roles, revoked=old.revoked, auth_enabled=old.auth_enabled)
    return pack(access.to_dict() | {_CONVERTED: _find_widened(old, access)})


def _find_widened(old: _OldAccess, new: Access) -> WidenedAccess:
    etcd_users = {user.name for user in (*old.users, *old.role_users)}
    with_roles = {name for name, user in new.users.items() if user.roles}
    added = sorted(with_roles - etcd_users)
    return WidenedAccess(
        on_etcd_port=added,
        by_user_roles=sorted(with_roles & etcd_users),
        by_grants=[name for name in added if any(grant.write for grant in old.names[name])],
    )


def _free_reserved_role_names(old: _OldAccess) -> None:
    old.roles.pop(ROOT, None)  # It was never assigned: its holders were admins.
    for name in sorted(old.roles.keys() & set(BUILT_IN_ROLES)):
        new_name = rename_reserved(name, old.roles)
        old.roles[new_name] = old.roles.pop(name)
        for assigned in old.user_roles.values():
            assigned[:] = [new_name if role == name else role for role in assigned]


def _convert_permissions(
    old: _OldAccess, user: _OldUser
) -> tuple[list[str], list[RangePermission]]:
    """Return the roles and the personal permissions that give a user the same access as before."""
    named = list(old.user_roles.get(user.name, ()))
    is_restricted = old.required or user.name in old.names or user.name in old.user_roles
    if user.role == ADMIN or not is_restricted:
        return [*named, user.role], []
    personal = [
        RangePermission(prefix, end_of_prefix(prefix), write, author, timestamp_ms)
        for prefix, write, author, timestamp_ms in old.names.get(user.name, ())
    ]
    if user.role != READER:
        return named, personal
    writing = [role for role in named if any(row.write for row in old.roles[role])]
    personal += [row for role in writing for row in old.roles[role]]
    read_only = [role for role in named if role not in writing]
    return read_only, [replace(row, write=False) for row in personal]


def _merge_duplicates(permissions: Iterable[RangePermission]) -> tuple[RangePermission, ...]:
    """Keep one permission for each range. One that allows writing sorts last, and so it wins."""
    return tuple({(row.start, row.end): row for row in sorted(permissions)}.values())
