"""Convert between etcd's users and roles and dkv's access rules.

A rule that the other store cannot express is replaced by a stricter one, never by a more permissive
one. Each such change is described in a list of warnings.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

import msgspec

from dkv._ids import is_valid_user_name
from dkv._limits import MIB
from dkv._protocol.access import RangePermission, Revocation, User
from dkv._protocol.ranges import KeyRange
from dkv._text.escaping import quote_key
from dkv_actors.core.kv.access import (
    ADMIN,
    BACKUP,
    BUILT_IN_ROLES,
    NO_RULES,
    READER,
    ROOT,
    WRITER,
    Access,
    is_valid_range,
    is_valid_role_name,
    personal_role,
    personal_role_owner,
    rename_reserved,
    unpack_access,
)
from dkv_actors.core.limits import MAX_USERS
from dkv_services.backup.file_format import BackupError
from dkv_services.etcd.auth.passwords import is_bcrypt_hash
from dkv_services.etcd.auth.role_view import list_roles, to_etcd_names, to_etcd_permissions
from dkv_services.etcd.proto import etcd_pb2 as pb
from dkv_services.etcd.snapshot import layout
from dkv_services.etcd.snapshot.bolt import BoltReader, BoltWriter, CorruptDatabaseError
from dkv_services.etcd.snapshot.history import AUTHOR

_ENABLED_KEY = b"authEnabled"
_REVISION_KEY = b"authRevision"
# Bounds the memory for decoding. Users and roles within dkv's limits are smaller.
_MAX_BUCKET_BYTES = 4 * MIB
_MAX_RECORDS = 50_000


class EtcdAuth(NamedTuple):
    """Whether etcd requires authentication, and its users and roles, sorted by name."""

    is_enabled: bool
    users: list[pb.StoredUser]
    roles: list[pb.StoredRole]


def read_auth(database: BoltReader) -> EtcdAuth:
    """Read etcd's users and roles.

    Raises:
        CorruptDatabaseError, DecodeError: A record is malformed.
        BackupError: There are too many.
    """
    enabled = database.get(layout.AUTH, _ENABLED_KEY)
    if enabled not in (b"", b"\0", b"\1"):
        raise CorruptDatabaseError("the authentication setting is malformed")
    return EtcdAuth(
        is_enabled=enabled == b"\1",
        users=list(_read_records(database, layout.USERS, pb.StoredUser)),
        roles=list(_read_records(database, layout.ROLES, pb.StoredRole)),
    )


def _read_records[Record: (pb.StoredUser, pb.StoredRole)](
    database: BoltReader, bucket: bytes, kind: type[Record]
) -> Iterator[Record]:
    size = 0
    for count, (name, value) in enumerate(database.items(bucket)):
        size += len(value)
        if size > _MAX_BUCKET_BYTES or count == _MAX_RECORDS:
            raise _limit_error()
        record = kind.FromString(value)
        if record.name != name:
            raise CorruptDatabaseError("a user or role is stored under another name")
        yield record


def write_auth(database: BoltWriter, auth: EtcdAuth) -> None:
    """Write etcd's users and roles."""
    database.bucket(layout.AUTH).add(_ENABLED_KEY, bytes([auth.is_enabled]))
    database.bucket(layout.AUTH).add(_REVISION_KEY, (1).to_bytes(8))
    for user in auth.users:
        database.bucket(layout.USERS).add(user.name, user.SerializeToString())
    for role in auth.roles:
        database.bucket(layout.ROLES).add(role.name, role.SerializeToString())


# -- from etcd to dkv ----------------------------------------------------------------------------
def import_access(auth: EtcdAuth, saved: bytes, warnings: list[str]) -> bytes:
    """Return the serialized access rules for a snapshot that etcd has saved.

    Args:
        auth: etcd's users and roles.
        saved: The rules that dkv had before the store moved to etcd, or empty. Their revocations
            remain in force.
        warnings: Receives a description of each rule that is not converted exactly.

    Raises:
        BackupError: The users or roles exceed dkv's limits.
    """
    access = unpack_access(saved)
    exported = export_access(access, False, [])
    if auth == exported:
        return saved
    if (auth.users, auth.roles) != (exported.users, exported.roles):
        access = _replace_users_and_roles(access, auth, warnings)
    return access.replace(auth_enabled=auth.is_enabled).pack()


def _replace_users_and_roles(access: Access, auth: EtcdAuth, warnings: list[str]) -> Access:
    stored_users = _by_valid_name(auth.users, "user", is_valid_user_name, warnings)
    stored_roles = _by_valid_name(auth.roles, "role", is_valid_role_name, warnings)
    if len(stored_users) > MAX_USERS:
        raise _limit_error()
    if deleted := sorted(access.users.keys() - stored_users):
        warnings.append(f"these earlier dkv users no longer exist in etcd: {', '.join(deleted)}")
    new_names = {ROOT: ADMIN}  # etcd lets users have this role even if it was never created.
    roles = {}
    for name, role in stored_roles.items():
        new_name = _import_role_name(name, stored_roles, warnings)
        if new_name not in BUILT_IN_ROLES:
            permissions = _import_permissions(new_name, role, warnings)
            if personal_role_owner(name) and not (
                permissions and _is_held_by_owner(name, stored_users)
            ):
                warnings.append(f"the personal role {name} is empty or unused, and is not restored")
                continue
            roles[new_name] = permissions
        new_names[name] = new_name
    users = [_import_user(access, user, new_names, warnings) for user in stored_users.values()]
    access = access.replace(users=users, roles=roles)
    if not access.is_within_limits():
        raise _limit_error()
    return access


def _import_role_name(name: str, roles: Mapping[str, pb.StoredRole], warnings: list[str]) -> str:
    """Return dkv's name for a role. It becomes a built-in role only if that permits the same."""
    if name == ROOT:
        return ADMIN
    is_equivalent = name in (READER, WRITER) and roles[name] == _export_role(NO_RULES, name)
    if is_equivalent or name not in BUILT_IN_ROLES:
        return name
    new_name = rename_reserved(name, roles)
    warnings.append(f"role {name} becomes {new_name}, because dkv has a built-in role of that name")
    return new_name


def _is_held_by_owner(role: str, users: Mapping[str, pb.StoredUser]) -> bool:
    owner = users.get(personal_role_owner(role))
    return owner is not None and role in owner.roles


def _by_valid_name[Record: (pb.StoredUser, pb.StoredRole)](
    records: list[Record], label: str, is_valid: Callable[[str], bool], warnings: list[str]
) -> dict[str, Record]:
    valid = {}
    for record in records:
        name = record.name.decode(errors="replace")
        if is_valid(name):
            valid[name] = record
        else:
            warnings.append(
                f"{label} {quote_key(record.name)} is not restored, because dkv does not allow "
                "that name"
            )
    return valid


def _import_permissions(
    name: str, role: pb.StoredRole, warnings: list[str]
) -> tuple[RangePermission, ...]:
    if len(role.keyPermission) + len(warnings) > _MAX_RECORDS:
        raise _limit_error()
    permissions = set()
    for permission in role.keyPermission:
        start, end = KeyRange.from_etcd(permission.key, permission.range_end)
        write = permission.permType == pb.Permission.READWRITE
        if not (write or permission.permType == pb.Permission.READ):
            warnings.append(
                f"role {name} loses its write-only permission on {quote_key(start)}, because "
                "writing implies reading in dkv; grant readwrite if that is acceptable"
            )
        # etcd sorts the empty key after all others, so a range that starts there grants nothing.
        elif not (permission.key and is_valid_range(start, end)):
            warnings.append(f"role {name} loses its empty range at {quote_key(start)}")
        else:
            permissions.add(RangePermission(start, end, write, AUTHOR, 0))
    return tuple(sorted(permissions))


def _import_user(
    access: Access, user: pb.StoredUser, role_names: Mapping[str, str], warnings: list[str]
) -> User:
    name = user.name.decode()
    roles = {role_names[role] for role in user.roles if role in role_names}
    if foreign := set(filter(personal_role_owner, roles)) - {personal_role(name)}:
        warnings.append(f"user {name} loses others' personal roles: {', '.join(sorted(foreign))}")
    password = "" if user.options.no_password else user.password.decode(errors="replace")
    if password and not is_bcrypt_hash(password):
        warnings.append(
            f"user {name} needs a new password, because its hash is invalid or too slow to check"
        )
        password = ""
    # Revoked passwords are never exported, so earlier revocations do not apply to this one.
    serial = max(access.lowest_valid_serial(name), 1)
    return User(name, tuple(sorted(roles - foreign)), password, serial, AUTHOR, 0)


def check_saved_access(packed: bytes) -> None:
    """Raise `ValueError` if serialized access rules have a field of the wrong type."""
    access = unpack_access(packed)
    for value, kind in (
        (access.auth_enabled, bool),
        (access.revoked, list[Revocation]),
        (dict(access.users), dict[str, User]),
        (dict(access.roles), dict[str, list[RangePermission]]),
    ):
        # `convert` would accept a named tuple of the right class without checking its fields.
        plain = msgspec.to_builtins(value, builtin_types=[bytes])
        msgspec.convert(plain, kind, builtin_types=[bytes])


def _limit_error() -> BackupError:
    return BackupError(
        "the snapshot's users and roles exceed dkv's limits (see docs/limits.md); delete some in "
        "etcd, and save a new snapshot"
    )


# -- from dkv to etcd ----------------------------------------------------------------------------
def export_access(access: Access, requires_user: bool, warnings: list[str]) -> EtcdAuth:
    """Return users and roles that allow no more in etcd than the access rules do in dkv.

    Args:
        access: dkv's rules.
        requires_user: Whether the etcd port tells users apart even without `etcdctl auth enable`.
            etcd does so only with authentication enabled.
        warnings: Receives a description of each rule that is not converted exactly.
    """
    # etcd would accept a revoked certificate or password, so such a user must get no access.
    revoked = {revocation.name for revocation in access.revoked}
    users = []
    unusable_passwords = set()
    for name, user in sorted(access.users.items()):
        has_password = is_bcrypt_hash(user.password) and name not in revoked
        if user.password and not has_password:
            unusable_passwords.add(name)
        stored = pb.StoredUser(
            name=name.encode(),
            password=user.password.encode() if has_password else b"",
            roles=[] if name in revoked else to_etcd_names(set(user.roles) - {BACKUP}),
            options=pb.UserAddOptions(no_password=not has_password),
        )
        users.append(stored)
    for problem, names in (
        ("these users lose their passwords", unusable_passwords),
        ("these users lose their roles, because of a revocation", revoked & set(access.users)),
        ("the revocations of these names are not enforced", revoked),
        (
            "these users lose the role backup",
            {name for name, user in access.users.items() if BACKUP in user.roles},
        ),
    ):
        if names:
            warnings.append(f"{problem}: {', '.join(sorted(names))}")
    roles = [_export_role(access, name) for name in to_etcd_names(list_roles(access) - {BACKUP})]
    auth = EtcdAuth(access.auth_enabled or requires_user, users, roles)
    if auth.is_enabled and not any(ROOT in user.roles for user in users):
        warnings.append("no user has the role root; add an admin, and save a new snapshot")
    return auth


def _export_role(access: Access, name: str) -> pb.StoredRole:
    permissions = [] if name == ROOT else to_etcd_permissions(access, name)
    # In etcd, a range of all keys starts at a zero byte, not at the empty key.
    for permission in permissions:
        permission.key = permission.key or b"\0"
    return pb.StoredRole(name=name.encode(), keyPermission=permissions)
