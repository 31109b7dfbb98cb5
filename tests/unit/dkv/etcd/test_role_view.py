"""Access that does not come from named roles appears as implicit roles."""

from dkv.etcd.auth.role_view import to_etcd_permission, view_roles
from dkv.kv.access import UNRESTRICTED, User
from dkv.kv.roles import RangePermission


def test_implicit_roles_never_widen_access() -> None:
    base_roles = {"free": "writer", "limited": "writer", "viewer": "reader"}
    access = UNRESTRICTED.replace(
        users=[User(name, role, "", 1, "admin", 1) for name, role in base_roles.items()],
        roles={"writer": (RangePermission(b"a", b"b", True, "admin", 1),)},
        user_roles={"limited": ("writer",), "viewer": ("writer",)},
    )
    view = view_roles(access)
    assert {user: view.roles[role] for user, (role,) in view.user_roles.items()} == {
        "free": [to_etcd_permission(b"", b"", write=True)],
        "limited": [to_etcd_permission(b"a", b"b", write=True)],
        "viewer": [to_etcd_permission(b"a", b"b", write=False)],
    }
