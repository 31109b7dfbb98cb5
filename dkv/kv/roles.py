"""Named roles: sets of permissions on key ranges, which users of the etcd API hold.

Roles are part of the access rules (`dkv.kv.access`). `dkv.kv.role_changes` changes them.
"""

from collections.abc import Mapping
from enum import IntEnum
from typing import NamedTuple

from dkv.limits import MAX_ASSIGNED_PERMISSIONS, MAX_ROLE_BYTES

# etcd's name for both the admin role and the user who must have it.
ROOT = "root"
# What each row of the access rules counts toward a size limit, in addition to its strings.
ROW_OVERHEAD_BYTES = 20


class RangePermission(NamedTuple):
    """A role's permission to access a range of keys.

    Attributes:
        start: The first key.
        end: The exclusive end, or empty if the range is unbounded.
        write: Whether writes are allowed in addition to reads.
        author: The admin who added the permission.
        timestamp_ms: When the permission was added, in Unix milliseconds.
    """

    start: bytes
    end: bytes
    write: bool
    author: str
    timestamp_ms: int


Roles = Mapping[str, tuple[RangePermission, ...]]
UserRoles = Mapping[str, tuple[str, ...]]


class Conflict(IntEnum):
    """Why a change of users or roles failed. It is the `mod_revision` of CONDITION_FAILED."""

    USER_EXISTS = 1
    USER_NOT_FOUND = 2
    ROLE_EXISTS = 3
    ROLE_NOT_FOUND = 4
    ROLE_NOT_ASSIGNED = 5
    PERMISSION_NOT_FOUND = 6
    ROOT_NOT_FOUND = 7
    ROOT_NOT_ADMIN = 8
    ROOT_REQUIRED = 9
    NAME_HAS_GRANTS = 10


def is_valid_range(start: bytes, end: bytes) -> bool:
    """Return whether [start, end) contains a key. The lowest key is a zero byte."""
    return not end or max(start, b"\0") < end


def count_rows(roles: Roles, user_roles: UserRoles) -> int:
    """Return the number of roles, permissions and assignments."""
    return len(roles) + sum(map(len, roles.values())) + sum(map(len, user_roles.values()))


def is_within_limits(roles: Roles, user_roles: UserRoles) -> bool:
    """Return whether the roles respect `MAX_ROLE_BYTES` and `MAX_ASSIGNED_PERMISSIONS`."""
    assigned = [role for names in user_roles.values() for role in names]
    size = ROW_OVERHEAD_BYTES * count_rows(roles, user_roles) + sum(map(len, (*roles, *assigned)))
    for permissions in roles.values():
        size += sum(len(row.start) + len(row.end) + len(row.author) for row in permissions)
    assigned_permissions = sum(len(roles[role]) for role in assigned)
    return size <= MAX_ROLE_BYTES and assigned_permissions <= MAX_ASSIGNED_PERMISSIONS
