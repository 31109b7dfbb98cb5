"""Work out what the roles in an `AccessList` permit."""

from contextlib import suppress
from pathlib import Path
from typing import Any

from dkv._errors import Misconfigured
from dkv._prefixes import granted_ranges
from dkv._protocol.scopes import KeyAccess
from dkv._security.files import file_stem
from dkv.client import AccessList, RangePermission, User
from dkv.client._config.caller_identity import load_caller_identity, read_signed_certificate
from dkv_actors.core.kv.access import ADMIN, BACKUP, BUILT_IN_ROLES, NO_RULES, format_range


def find_user(rules: AccessList, name: str) -> User | None:
    """Return the user with this name, if there is one."""
    return next((user for user in rules.users if user.name == name), None)


def assigned_roles(rules: AccessList, name: str) -> tuple[str, ...]:
    """Return a user's roles. A user that does not exist has none."""
    user = find_user(rules, name)
    return user.roles if user else ()


def role_permissions(rules: AccessList, role: str) -> tuple[RangePermission, ...]:
    """Return the permissions on keys of a stored or built-in role."""
    if role in BUILT_IN_ROLES:
        return NO_RULES.role_permissions(role)
    return rules.roles.get(role, ())


def caller_permissions(rules: AccessList) -> list[RangePermission]:
    """Return the permissions on keys of the client that read the rules."""
    return [row for role in rules.caller_roles for row in role_permissions(rules, role)]


def describe_permission(permission: RangePermission) -> str:
    """Return a phrase such as "read all keys"."""
    mode = "write" if permission.write else "read"
    return f"{mode} {format_range(permission.start, permission.end)}"


def describe_role(rules: AccessList, role: str) -> list[str]:
    """Return a phrase for each thing that a role permits."""
    if role == ADMIN:
        return ["do everything"]
    if role == BACKUP:
        return ["back up all data"]
    return [describe_permission(row) for row in role_permissions(rules, role)]


def find_wider_roles(rules: AccessList, name: str, prefix: bytes, write: bool) -> list[str]:
    """Return the user's built-in roles, and those that include and exceed part of a grant."""

    def is_wider(row: RangePermission) -> bool:
        held = KeyAccess(row.start, row.end, row.write)
        granted = (KeyAccess(start, end, write) for start, end in granted_ranges(prefix))
        return any(held.includes(access) and held != access for access in granted)

    return [
        role
        for role in assigned_roles(rules, name)
        if role in BUILT_IN_ROLES or any(map(is_wider, rules.roles[role]))
    ]


def find_certificate_role(
    client_options: dict[str, Any], ca_directory: Path, rules: AccessList, name: str
) -> str | None:
    """Look up the role that a user's certificate carries, which the cluster does not store.

    Args:
        client_options: Keyword arguments for `Client`. The directory of its credentials is searched
            too, because `dkv local` keeps the CA there.
        ca_directory: Where the CA may be.
        rules: The rules, whose revocations are respected.
        name: The user.

    Returns:
        A built-in role, "" for none, or None if no unrevoked certificate of this cluster was found.
    """
    caller = load_caller_identity(client_options)
    if caller is None:
        return None
    credentials = Path(str(client_options.get("bundle") or client_options["cacert"]))
    for directory in (ca_directory, credentials.parent):
        with suppress(Misconfigured):
            certificate = read_signed_certificate(
                directory / f"{file_stem(name)}.cert", caller.trust.authority_keys
            )
            if not any(
                row.name == name and row.serial >= certificate.serial for row in rules.revoked
            ):
                return certificate.role if certificate.role in BUILT_IN_ROLES else ""
    return None
