"""Translates roles and permissions between dkv and etcd, whose name for `admin` is `root`."""

from collections.abc import Iterable

from dkv_actors.core.kv.access import ADMIN, ROOT, Access
from dkv_services.etcd.proto import etcd_pb2 as pb


def to_etcd_permissions(access: Access, role: str) -> list[pb.Permission]:
    """Return the permissions of a stored or built-in role."""
    return [
        pb.Permission(
            permType=pb.Permission.READWRITE if row.write else pb.Permission.READ,
            key=row.start,
            range_end=b"" if row.end == row.start + b"\0" else row.end or b"\0",
        )
        for row in access.role_permissions(role)
    ]


def to_etcd_names(roles: Iterable[str]) -> list[str]:
    """Return etcd's names for roles, sorted."""
    return sorted(ROOT if role == ADMIN else role for role in roles)


def list_roles(access: Access) -> set[str]:
    """Return the stored roles, and the built-in roles that some user has."""
    return set(access.roles).union(*(user.roles for user in access.users.values()))
