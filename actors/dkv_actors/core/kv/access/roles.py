"""Roles: named sets of permissions on key ranges."""

from collections.abc import Container, Mapping

from dkv._ids import is_valid_user_name, personal_role
from dkv._protocol.access import RangePermission

READER = "reader"
WRITER = "writer"
BACKUP = "backup"
ADMIN = "admin"
BUILT_IN_ROLES = (READER, WRITER, BACKUP, ADMIN)
# etcd's name for both the admin role and the user who must have it.
ROOT = "root"
_PERSONAL_PREFIX = personal_role("")  # No other name starts with it.

Roles = Mapping[str, tuple[RangePermission, ...]]

BUILT_IN_PERMISSIONS: Roles = {
    READER: (RangePermission(b"", b"", write=False, author="", timestamp_ms=0),),
    WRITER: (RangePermission(b"", b"", write=True, author="", timestamp_ms=0),),
    BACKUP: (),
    ADMIN: (RangePermission(b"", b"", write=True, author="", timestamp_ms=0),),
}


def is_valid_range(start: bytes, end: bytes) -> bool:
    """Return whether [start, end) contains a key. The lowest key is a zero byte."""
    return not end or max(start, b"\0") < end


def personal_role_owner(role: str) -> str:
    """Return the user whose personal role this is, or "" for any other role."""
    return role.removeprefix(_PERSONAL_PREFIX) if role.startswith(_PERSONAL_PREFIX) else ""


def is_valid_role_name(name: str) -> bool:
    """Return whether `name` follows the rule for user names, or names a personal role."""
    return is_valid_user_name(name.removeprefix(_PERSONAL_PREFIX))


def is_reserved_role(name: str) -> bool:
    """Return whether `name` stands for a built-in role on either protocol."""
    return name in BUILT_IN_ROLES or name == ROOT


def rename_reserved(name: str, taken: Container[str]) -> str:
    """Return the name for an imported role: its own, or if that is reserved, one not in `taken`."""
    if not is_reserved_role(name):
        return name
    candidate = f"{name}-custom"
    number = 1
    while candidate in taken:
        number += 1
        candidate = f"{name}-custom-{number}"
    return candidate
