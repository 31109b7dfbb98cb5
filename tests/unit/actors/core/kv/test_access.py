"""Access control rules: roles, certificate revocations, users, and their limits."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from dkv._errors import Code
from dkv._ids import NOBODY
from dkv._limits import INT_MAX, KIB
from dkv._protocol import ops
from dkv._protocol.access import RangePermission, Revocation, User
from dkv._protocol.ops import Put
from dkv._protocol.ranges import end_of_prefix
from dkv._protocol.schema import RawOp
from dkv_actors.core.kv.access import (
    BUILT_IN_ROLES,
    NO_RULES,
    Access,
    Conflict,
    Permissions,
    apply_change,
    password_id,
    rename_reserved,
    revocation_id,
    unpack_access,
)
from dkv_actors.core.kv.response import OperationRejectedError
from dkv_actors.core.limits import (
    MAX_ACCESS_BYTES,
    MAX_RESERVED_REVOCATIONS,
    MAX_REVOCATIONS,
    MAX_USERS,
)
from dkv_actors.core.messages.payloads import TRUSTED_CALLER, Caller, Credential
from tests.support.model.permissions import Identity, Rules
from tests.support.protocol.access import build_access, grant_op, remove_op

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
    keys = [key for key in _KEYS if key and start <= key and (not end or key < end)]
    prefixes = tuple(prefix for prefix, may_write in grants if may_write or not write)
    permissions = Permissions(
        {
            "app": tuple(
                RangePermission(prefix, end_of_prefix(prefix), may_write, "admin", 0)
                for prefix, may_write in grants
            )
        }
    )
    if keys:
        assert permissions.covers(start, end, write) == all(
            key.startswith(prefixes) for key in keys
        )


def _rejection(access: Access, op: RawOp) -> tuple[int, int]:
    """Return the code and the conflict with which a change fails."""
    with pytest.raises(OperationRejectedError) as raised:
        build_access(op, access=access)
    failure = raised.value.to_failure(0)
    return failure.code, failure.mod_revision


def _revoke(access: Access, row: Revocation, caller: Caller = TRUSTED_CALLER) -> Access:
    op = ops.AccessRevoke(row.name, row.serial, row.until, row.public_key)
    return apply_change(access, op, caller, row.timestamp_ms)


def _revocation(name: str, now_s: int, until: int, wall_s: int | None = None) -> Revocation:
    """Build a revocation. `now_s` is the admin's clock, and `wall_s` is the leader's."""
    return Revocation(name, now_s * 1_000, until, b"", "admin", (wall_s or now_s) * 1_000)


def test_revocation_expires_only_when_admin_and_leader_clocks_agree() -> None:
    full_access = Access(
        revoked=tuple(_revocation(f"n{n}", now_s=1, until=100) for n in range(MAX_REVOCATIONS)),
    )
    for admin_s, leader_s in ((100, 100), (101, 99), (99, 101)):
        assert (
            _revoke(full_access, _revocation("web", admin_s, until=200, wall_s=leader_s)).revoked[
                :-1
            ]
            == full_access.revoked
        )
    assert [
        revocation.name
        for revocation in _revoke(full_access, _revocation("web", now_s=101, until=200)).revoked
    ] == ["web"]


def test_attacker_who_filled_revocation_list_can_be_revoked() -> None:
    attacker = Caller("anna", "admin", serial=5, key=b"a" * 32)
    # Fill the list, including the slots that are reserved beyond the normal limit.
    count = MAX_REVOCATIONS + MAX_RESERVED_REVOCATIONS
    *junk, extra = (
        Revocation(f"x{n}", serial=1, until=INT_MAX, public_key=b"", author="anna", timestamp_ms=6)
        for n in range(count + 1)
    )
    full_access = Access(revoked=tuple(junk))
    with pytest.raises(OperationRejectedError):
        _revoke(full_access, extra, attacker)
    for revoker in (Caller("root", "admin", serial=5), attacker):
        revocation = Revocation(
            "anna", serial=7, until=99, public_key=attacker.key, author=revoker.name, timestamp_ms=7
        )
        assert _revoke(full_access, revocation, revoker).is_revoked(attacker)


def test_unrevoke_needs_newer_certificate_and_removes_only_one_revocation() -> None:
    genuine = Revocation("web", serial=7, until=99, public_key=b"", author="admin", timestamp_ms=7)
    # To undo this, a caller needs a certificate that was issued after `timestamp_ms`.
    junk = Revocation("web", 2**62, INT_MAX, b"", "admin", timestamp_ms=8)
    admin = Caller("admin", "admin")
    undo = ops.AccessUnrevoke(*revocation_id(junk))
    for access in (
        _revoke(_revoke(NO_RULES, genuine, admin), junk, admin),
        _revoke(_revoke(NO_RULES, junk, admin), genuine, admin),
    ):
        with pytest.raises(OperationRejectedError) as raised:
            apply_change(access, undo, Caller("root", "admin", serial=8), 9)
        assert raised.value.code is Code.DENIED
        assert apply_change(access, undo, Caller("root", "admin", serial=9), 9).revoked == (
            genuine,
        )


def test_revocation_matches_by_principal_and_serial_or_by_key() -> None:
    stolen_key = b"s" * 32
    new_key = b"n" * 32
    access = _revoke(
        NO_RULES,
        Revocation(
            "web", serial=50, until=99, public_key=stolen_key, author="admin", timestamp_ms=0
        ),
    )
    # A later revocation with a lower serial does not weaken the first revocation.
    access = _revoke(
        access,
        Revocation("web", serial=40, until=99, public_key=b"", author="admin", timestamp_ms=0),
    )
    for rules in (access, unpack_access(access.pack())):
        assert rules.is_revoked(Caller("web", serial=50, key=new_key))
        assert rules.is_revoked(Caller("other", "admin", serial=51, key=stolen_key))
        assert not rules.is_revoked(Caller("web", serial=51, key=new_key))
        assert not rules.is_revoked(Caller("other", serial=1, key=new_key))


def test_nobody_is_locked_out_of_a_cluster_without_security() -> None:
    access = _revoke(
        NO_RULES, Revocation(TRUSTED_CALLER.name, INT_MAX - 1, INT_MAX, b"", "", timestamp_ms=0)
    )
    assert not access.denial_reason(TRUSTED_CALLER, Put(b"k", b""))


def test_new_password_overrides_revocation_dated_in_future() -> None:
    access = build_access(("access_user_add", "pg", "old"), ("access_revoke", "pg", 100_000, 999))
    for password, is_revoked in ("old", True), ("new", False):
        access = build_access(("access_password", "pg", password), access=access)
        user = access.users["pg"]
        caller = Caller("pg", "", user.serial, password_id(user), Credential.PASSWORD)
        assert access.is_revoked(caller) == is_revoked


def test_size_limit_blocks_only_additions() -> None:
    access = build_access(("access_user_add", "pg", "hash"), grant_op("web", b"a"))
    row = RangePermission(bytes(4 * KIB), b"", True, "admin", 1)
    full = access.replace(roles=access.roles | {"big": (row,) * (MAX_ACCESS_BYTES // (4 * KIB))})
    for op in (
        grant_op("web", b"b"),
        grant_op("new"),
        ("access_user_add", "new"),
        ("access_role_add", "new"),
        ("access_assign", "pg", "reader"),
        ("access_password", "web", "hash"),
    ):
        assert _rejection(full, op) == (Code.TOO_LARGE, 0)
    for op in (
        remove_op("web", b"a"),
        ("access_unassign", "web", "@web"),
        ("access_user_delete", "pg"),
        ("access_password", "pg"),
        ("access_revoke", "web", 1, 9),
        ("access_token_key", "pg", password_id(full.users["pg"]), bytes(32)),
    ):
        assert build_access(op, access=full) is not full


def test_user_limit_blocks_new_users_but_not_updates() -> None:
    full = Access(User(f"u{n}", (), "", 1, "", 1) for n in range(MAX_USERS))
    assert _rejection(full, grant_op("pg")) == (Code.TOO_LARGE, 0)
    assert build_access(grant_op("u1"), access=full).users["u1"].roles == ("@u1",)


def test_role_limit_counts_permissions_once_per_user() -> None:
    roles = {"app": (RangePermission(b"a", b"b", False, "admin", 1),) * 1_000}
    access = Access((User(f"u{n}", ("app",), "", 1, "", 1) for n in range(100)), roles)
    access = build_access(("access_user_add", "pg"), access=access)
    assert _rejection(access, ("access_assign", "pg", "app")) == (Code.TOO_LARGE, 0)


def test_only_admins_see_secrets() -> None:
    user = User("pg", (), "hash", 1, "admin", 1, b"key")
    access = unpack_access(Access([user]).pack())
    assert access.to_result(TRUSTED_CALLER).users == (user,)
    assert access.to_result(Caller("pg")).users == (replace(user, password="", token_key=b""),)
    assert access.to_result(Caller("web", "backup")).users == ()


@pytest.mark.parametrize("role", ["", *BUILT_IN_ROLES])
def test_built_in_role_permits_the_same_kinds_whether_carried_or_assigned(role: str) -> None:
    access = Access([User("assigned", (role,) if role else (), "", 1, "", 1)])
    for name, kind in ops.OPERATIONS.items():
        expected = Rules().has_role_for(Identity("carried", role), (name,))
        for caller in Caller("carried", role), Caller("assigned"):
            assert (access.check_kind(caller, kind) is None) == expected, name


def test_built_in_and_personal_roles_are_reserved() -> None:
    access = build_access(grant_op("web"), grant_op("pg"))
    for op in (
        ("access_role_add", "root"),
        ("access_role_add", "@new"),
        ("access_role_grant", "reader", b"", b"", True),
        ("access_role_delete", "admin"),
        ("access_assign", "pg", "@web"),
    ):
        assert _rejection(access, op) == (Code.CONDITION_FAILED, Conflict.RESERVED_ROLE)
    assert _rejection(access, grant_op(NOBODY)) == (Code.INVALID, 0)
    assert rename_reserved("reader", {"reader-custom"}) == "reader-custom-2"


def test_allowing_roles_are_one_sufficient_role_or_those_that_contribute() -> None:
    ranges = {"ab": (b"a", b"b"), "bc": (b"b", b"c"), "xy": (b"x", b"y")}
    roles = {name: (RangePermission(*keys, False, "", 1),) for name, keys in ranges.items()}
    access = Access([User("web", tuple(roles), "", 1, "", 1)], roles)
    assert access.allowing_roles(Caller("web"), ops.List(b"a", b"c")) == ("ab", "bc")
    assert access.allowing_roles(Caller("web", "reader"), ops.List(b"a", b"c")) == ("reader",)
    assert access.allowing_roles(Caller("web"), ops.List(b"a", b"d")) == ()
    assert access.allowing_roles(Caller("web"), ops.Members()) == ()
