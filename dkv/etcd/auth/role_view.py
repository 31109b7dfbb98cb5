"""Presents dkv's access rules as etcd's users and roles.

Named roles appear as they are, and an admin has the role `root`. etcd has no other source of
permissions, so the rest appears as implicit roles: `reader` or `writer` for an unrestricted user,
and a personal role such as `writer:web` for a user's prefix grants.
"""

from typing import NamedTuple

from dkv.etcd.proto import etcd_pb2 as pb
from dkv.kv.access import Access, User
from dkv.kv.roles import ROOT
from dkv.protocol.ranges import end_of_prefix


class RoleView(NamedTuple):
    """The permissions of each role, and the sorted role names of each user."""

    roles: dict[str, list[pb.Permission]]
    user_roles: dict[str, list[str]]


def from_etcd_range(key: bytes, range_end: bytes) -> tuple[bytes, bytes]:
    """Return the start and the exclusive end (empty if unbounded) of an etcd permission."""
    if not range_end:
        return key, key + b"\0"
    return key, b"" if range_end == b"\0" else range_end


def to_etcd_permission(start: bytes, end: bytes, write: bool) -> pb.Permission:
    """Return the permission for [start, end). An empty `end` means unbounded."""
    return pb.Permission(
        permType=pb.Permission.READWRITE if write else pb.Permission.READ,
        key=start,
        range_end=b"" if end == start + b"\0" else end or b"\0",
    )


def view_roles(access: Access) -> RoleView:
    """Return roles that give each user in etcd the same access to keys as in dkv."""
    roles = {
        name: [to_etcd_permission(row.start, row.end, row.write) for row in permissions]
        for name, permissions in access.roles.items()
    }
    user_roles = {}
    for user in access.users.values():
        # A reader cannot write, whatever its named roles say, so its implicit role replaces them.
        names = [] if user.role == "reader" else list(access.user_roles.get(user.name, ()))
        if user.role == "admin":
            names.append(ROOT)
        else:
            name, permissions = _implicit_role(access, user)
            if name in access.roles:
                name += " (implicit)"  # No named role has a space in its name.
            if permissions:
                roles[name] = permissions
                names.append(name)
        user_roles[user.name] = sorted(names)
    return RoleView(roles, user_roles)


def _implicit_role(access: Access, user: User) -> tuple[str, list[pb.Permission]]:
    may_write = user.role != "reader"
    if not (access.required or user.name in access.principals or user.name in access.user_roles):
        return user.role, [to_etcd_permission(b"", b"", may_write)]
    permissions = [
        to_etcd_permission(grant.prefix, end_of_prefix(grant.prefix), may_write and grant.write)
        for grant in access.grants_of(user.name)
    ]
    if not may_write:
        permissions += [
            to_etcd_permission(row.start, row.end, write=False)
            for role in access.user_roles.get(user.name, ())
            for row in access.roles[role]
        ]
    return f"{user.role}:{user.name}", sorted(permissions, key=lambda permission: permission.key)
