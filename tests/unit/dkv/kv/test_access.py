"""Access control rules: prefix grants, certificate revocations, users, and their limits.

A revocation applies to a principal's certificates up to a serial number, which is the time of issue
in milliseconds, and optionally to a public key. It expires at `until`, in Unix seconds.

If `Access.required` is set, a principal without grants is denied all keys. `TRUSTED_CALLER` is the
admin caller in a cluster without security. For a user who logged in with a password, `Caller.key`
holds an id of that password.
"""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dkv.errors import Code
from dkv.kv.access import UNRESTRICTED, Access, Grant, Permissions, Revocation, User, unpack_access
from dkv.kv.response import OperationRejectedError
from dkv.kv.role_changes import apply_role_change
from dkv.kv.roles import RangePermission
from dkv.limits import (
    INT_MAX,
    KIB,
    MAX_GRANT_BYTES,
    MAX_RESERVED_REVOCATIONS,
    MAX_REVOCATIONS,
    MAX_USERS,
)
from dkv.messages.entries import TRUSTED_CALLER, Caller
from dkv.protocol import ops
from dkv.protocol.ops import Put

_BYTES = (b"\0", b"\1", b"\2", b"\xfe", b"\xff")
_SHORT_KEYS = st.lists(st.sampled_from((b"\0", b"\1", b"\xff")), max_size=2).map(b"".join)
_KEYS = [b"", *(a + b + c for a in _BYTES for b in (b"", *_BYTES) for c in (b"", *_BYTES))]


@given(
    st.lists(st.tuples(_SHORT_KEYS, st.booleans()), max_size=5),
    _SHORT_KEYS,
    _SHORT_KEYS,
    st.booleans(),
)
def test_range_is_covered_only_if_each_of_its_keys_has_a_granted_prefix(
    grants: list[tuple[bytes, bool]], start: bytes, end: bytes, write: bool
) -> None:
    keys = [key for key in _KEYS if start <= key and (not end or key < end)]
    prefixes = tuple(prefix for prefix, may_write in grants if may_write or not write)
    permissions = Permissions(
        Grant(prefix, may_write, "admin", timestamp_ms=0) for prefix, may_write in grants
    )
    if keys:
        assert permissions.covers(start, end, write) == all(
            key.startswith(prefixes) for key in keys
        )


def test_grant_size_limit_does_not_block_revocations() -> None:
    access = UNRESTRICTED
    grant_count = MAX_GRANT_BYTES // (4 * KIB)
    grants = [
        Grant(b"%4071d" % n, write=True, author="admin", timestamp_ms=0) for n in range(grant_count)
    ]
    for grant in grants[1:]:
        access = access.grant("web", grant)
    with pytest.raises(OperationRejectedError) as raised:
        access.grant("web", grants[0])
    assert raised.value.code is Code.TOO_LARGE
    assert access.revoke(_revocation("web", now_s=1, until=9)).is_revoked(Caller("web"))
    assert access.remove("web", grants[1].prefix, True).grant("web", grants[0])


def _revocation(name: str, now_s: int, until: int, wall_s: int | None = None) -> Revocation:
    """Build a revocation. `now_s` is the admin's clock, and `wall_s` is the leader's."""
    return Revocation(name, now_s * 1_000, until, b"", "admin", (wall_s or now_s) * 1_000)


def test_revocation_expires_only_when_admin_and_leader_clocks_agree() -> None:
    full_access = Access(
        required=False,
        principals={},
        revoked=tuple(_revocation(f"n{n}", now_s=1, until=100) for n in range(MAX_REVOCATIONS)),
    )
    for admin_s, leader_s in ((100, 100), (101, 99), (99, 101)):
        assert (
            full_access.revoke(_revocation("web", admin_s, until=200, wall_s=leader_s)).revoked[:-1]
            == full_access.revoked
        )
    assert [
        revocation.name
        for revocation in full_access.revoke(_revocation("web", now_s=101, until=200)).revoked
    ] == ["web"]


def test_attacker_who_filled_revocation_list_can_be_revoked() -> None:
    attacker = Caller("anna", is_admin=True, serial=5, key=b"a" * 32)
    # Fill the list, including the slots that are reserved beyond the normal limit.
    count = MAX_REVOCATIONS + MAX_RESERVED_REVOCATIONS
    *junk, extra = (
        Revocation(f"x{n}", serial=1, until=INT_MAX, key=b"", author="anna", timestamp_ms=6)
        for n in range(count + 1)
    )
    full_access = Access(required=False, principals={}, revoked=tuple(junk))
    with pytest.raises(OperationRejectedError):
        full_access.revoke(extra, attacker)
    for revoker in (Caller("root", is_admin=True, serial=5), attacker):
        revocation = Revocation(
            "anna", serial=7, until=99, key=attacker.key, author=revoker.name, timestamp_ms=7
        )
        assert full_access.revoke(revocation, revoker).is_revoked(attacker)


def test_unrevoke_needs_newer_certificate_and_removes_only_one_revocation() -> None:
    genuine = Revocation("web", serial=7, until=99, key=b"", author="admin", timestamp_ms=7)
    # To undo this, a caller needs a certificate that was issued after `timestamp_ms`.
    junk = Revocation("web", 2**62, INT_MAX, b"", "admin", timestamp_ms=8)
    for access in (
        UNRESTRICTED.revoke(genuine).revoke(junk),
        UNRESTRICTED.revoke(junk).revoke(genuine),
    ):
        with pytest.raises(OperationRejectedError) as raised:
            access.unrevoke(junk.identity, Caller("root", is_admin=True, serial=8))
        assert raised.value.code is Code.DENIED
        assert access.unrevoke(junk.identity, Caller("root", is_admin=True, serial=9)).revoked == (
            genuine,
        )


def test_revocation_matches_by_principal_and_serial_or_by_key() -> None:
    stolen_key = b"s" * 32
    new_key = b"n" * 32
    access = UNRESTRICTED.revoke(
        Revocation("web", serial=50, until=99, key=stolen_key, author="admin", timestamp_ms=0)
    )
    # A later revocation with a lower serial does not weaken the first revocation.
    access = access.revoke(
        Revocation("web", serial=40, until=99, key=b"", author="admin", timestamp_ms=0)
    )
    for rules in (access, unpack_access(access.pack())):
        assert rules.is_revoked(Caller("web", is_admin=False, serial=50, key=new_key))
        assert rules.is_revoked(Caller("other", is_admin=True, serial=51, key=stolen_key))
        assert not rules.is_revoked(Caller("web", is_admin=False, serial=51, key=new_key))
        assert not rules.is_revoked(Caller("other", is_admin=False, serial=1, key=new_key))


def test_nobody_is_locked_out_of_a_cluster_without_security() -> None:
    access = UNRESTRICTED.revoke(
        Revocation(TRUSTED_CALLER.name, INT_MAX - 1, INT_MAX, b"", "", timestamp_ms=0)
    )
    assert not access.require(True).denial_reason(TRUSTED_CALLER, Put(b"k", b""))


def test_user_limit_blocks_new_users_but_not_updates() -> None:
    full_access = Access(
        required=False,
        principals={},
        revoked=(),
        users=[
            User(f"u{n}", "reader", "", serial=1, author="", timestamp_ms=1)
            for n in range(MAX_USERS)
        ],
    )
    with pytest.raises(OperationRejectedError) as raised:
        full_access.set_user("pg", "reader", None, "admin", 2)
    assert raised.value.code is Code.TOO_LARGE
    assert full_access.set_user("u1", "writer", None, "admin", 2).user_role("u1") == "writer"


def test_new_password_overrides_revocation_dated_in_future() -> None:
    access = UNRESTRICTED.set_user("pg", "writer", "old", "admin", 5).revoke(
        _revocation("pg", now_s=100, until=999)
    )
    for password, is_revoked in ((None, True), ("new", False)):
        user = access.set_user("pg", "writer", password, "admin", 6).users["pg"]
        assert (
            access.is_revoked(
                Caller("pg", is_admin=False, serial=user.serial, key=b"", user_role="writer")
            )
            == is_revoked
        )


def test_password_hashes_are_persisted_and_visible_only_to_admins() -> None:
    access = unpack_access(
        UNRESTRICTED.set_user("pg", "writer", "hash", "admin", 5).require(True).pack()
    )
    assert access.to_dict(TRUSTED_CALLER)["users"][0].password == "hash"
    assert access.to_dict(Caller("pg"))["users"][0].password == ""
    assert access.to_dict(Caller("web"))["users"] == []


def test_roles_are_stored_but_hidden_from_other_users() -> None:
    permissions = (RangePermission(b"\0", b"", False, "admin", 1),)
    access = UNRESTRICTED.set_user("pg", "writer", "hash", "admin", 1).replace(
        roles={"own": permissions, "other": ()}, user_roles={"pg": ("own",)}, auth_enabled=True
    )
    restored = unpack_access(access.pack())
    user = Caller("pg", user_role="writer")
    assert restored.to_dict() == access.to_dict()
    assert restored.auth_enabled
    assert restored.check(user, ops.List()) is None
    assert restored.to_dict(user)["roles"] == [("own", permissions)]
    assert restored.to_dict(Caller("pg"))["roles"] == []


def test_role_limit_counts_permissions_once_per_user() -> None:
    roles = {"app": (RangePermission(b"a", b"b", False, "admin", 1),) * 1_000}
    user_roles = {f"u{number}": ("app",) for number in range(100)}
    access = UNRESTRICTED.replace(roles=roles, user_roles=user_roles)
    access = apply_role_change(access, ops.AccessUserAdd("pg"), "admin", 1)
    with pytest.raises(OperationRejectedError) as raised:
        apply_role_change(access, ops.AccessAssign("pg", "app"), "admin", 1)
    assert raised.value.code is Code.TOO_LARGE


def test_only_admins_see_a_token_key() -> None:
    access = UNRESTRICTED.set_user("pg", "writer", "hash", "admin", 1)
    access = access.set_token_key("pg", access.users["pg"].password_id, b"key")
    assert access.to_dict(TRUSTED_CALLER)["users"][0].token_key == b"key"
    assert access.to_dict(Caller("pg"))["users"][0].token_key == b""
