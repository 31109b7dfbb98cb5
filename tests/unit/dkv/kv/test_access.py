"""Grants and revocations as a value: which ranges they cover, their limits, and their record."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dkv.errors import Code
from dkv.kv.access import UNRESTRICTED, Access, Grant, Permissions, Revocation, User, unpack_access
from dkv.kv.response import OperationRejectedError
from dkv.limits import (
    INT_MAX,
    KIB,
    MAX_GRANT_BYTES,
    MAX_RESERVED_REVOCATIONS,
    MAX_REVOCATIONS,
    MAX_USERS,
)
from dkv.messages.entries import NO_CERTIFICATE, Caller, EntryKind, pack_bootstrapped
from dkv.protocol.ops import Put
from dkv.release import FEATURE_LEVEL_3
from tests.support.replica import Replica, write_as

_BYTES = (b"\0", b"\1", b"\2", b"\xfe", b"\xff")
_TEXTS = st.lists(st.sampled_from((b"\0", b"\1", b"\xff")), max_size=2).map(b"".join)
_KEYS = [b"", *(a + b + c for a in _BYTES for b in (b"", *_BYTES) for c in (b"", *_BYTES))]


@given(st.lists(st.tuples(_TEXTS, st.booleans()), max_size=5), _TEXTS, _TEXTS, st.booleans())
def test_a_range_is_covered_only_if_each_of_its_keys_has_a_granted_prefix(
    grants: list[tuple[bytes, bool]], start: bytes, end: bytes, write: bool
) -> None:
    keys = [key for key in _KEYS if start <= key and (not end or key < end)]
    prefixes = tuple(prefix for prefix, may_write in grants if may_write or not write)
    rights = Permissions(Grant(*each, "admin", 0) for each in grants)
    if keys:
        assert rights.covers(start, end, write) == all(key.startswith(prefixes) for key in keys)


def test_grants_have_a_limit_and_revocations_have_room_beside_them() -> None:
    access = UNRESTRICTED
    fitting = MAX_GRANT_BYTES // (4 * KIB)
    grants = [Grant(b"%4071d" % n, True, "admin", 0) for n in range(fitting)]
    for grant in grants[1:]:
        access = access.grant("web", grant)
    with pytest.raises(OperationRejectedError) as caught:
        access.grant("web", grants[0])
    assert caught.value.code is Code.TOO_LARGE
    assert access.revoke(_revocation("web", 1, 9)).is_revoked(Caller("web"))
    assert access.remove("web", grants[1].prefix, True).grant("web", grants[0])


def _revocation(name: str, now_s: int, until: int, wall_s: int | None = None) -> Revocation:
    return Revocation(name, now_s * 1_000, until, b"", "admin", (wall_s or now_s) * 1_000)


def test_a_revocation_is_dropped_only_if_both_clocks_say_that_it_has_ended() -> None:
    full = Access(False, {}, tuple(_revocation(f"n{n}", 1, 100) for n in range(MAX_REVOCATIONS)))
    for admin_s, leader_s in ((100, 100), (101, 99), (99, 101)):
        with pytest.raises(OperationRejectedError) as caught:
            full.revoke_at_level_3(_revocation("web", admin_s, 200, leader_s))
        assert full.revoke(_revocation("web", admin_s, 200, leader_s)).revoked[:-1] == full.revoked
        assert caught.value.code is Code.TOO_LARGE
    assert [each.name for each in full.revoke(_revocation("web", 101, 200)).revoked] == ["web"]


def test_an_attacker_that_has_filled_the_list_can_be_revoked() -> None:
    attacker = Caller("anna", True, 5, b"a" * 32)
    count = MAX_REVOCATIONS + MAX_RESERVED_REVOCATIONS
    *junk, extra = (Revocation(f"x{n}", 1, INT_MAX, b"", "anna", 6) for n in range(count + 1))
    full = Access(False, {}, tuple(junk))
    with pytest.raises(OperationRejectedError):
        full.revoke(extra, attacker)
    for owner in (Caller("root", True, 5), attacker):
        revocation = Revocation("anna", 7, 99, attacker.key, owner.name, 7)
        assert full.revoke(revocation, owner).is_revoked(attacker)


def test_only_a_newer_certificate_deletes_a_revocation_and_only_that_one() -> None:
    genuine = Revocation("web", 7, 99, b"", "admin", 7)
    junk = Revocation("web", 2**62, INT_MAX, b"", "admin", 8)
    for access in (
        UNRESTRICTED.revoke(genuine).revoke(junk),
        UNRESTRICTED.revoke(junk).revoke(genuine),
    ):
        with pytest.raises(OperationRejectedError) as caught:
            access.unrevoke(junk.identity, Caller("root", True, 8))
        assert caught.value.code is Code.DENIED
        assert access.unrevoke(junk.identity, Caller("root", True, 9)).revoked == (genuine,)


def test_a_revocation_reaches_older_certificates_of_the_name_and_all_of_the_key() -> None:
    stolen = b"s" * 32
    new = b"n" * 32
    access = UNRESTRICTED.revoke(Revocation("web", 50, 99, stolen, "admin", 0))
    access = access.revoke(Revocation("web", 40, 99, b"", "admin", 0))  # a late one lowers nothing
    for each in (access, unpack_access(access.pack())):
        assert each.is_revoked(Caller("web", False, 50, new))
        assert each.is_revoked(Caller("other", True, 51, stolen))
        assert not each.is_revoked(Caller("web", False, 51, new))
        assert not each.is_revoked(Caller("other", False, 1, new))


def test_nobody_is_locked_out_of_a_cluster_without_security() -> None:
    revoked = UNRESTRICTED.revoke(Revocation(NO_CERTIFICATE.name, INT_MAX - 1, INT_MAX, b"", "", 0))
    assert not revoked.require(True).denial_reason(NO_CERTIFICATE, Put(b"k", b""))


def test_users_have_a_limit_and_can_be_changed_at_it() -> None:
    full = Access(False, {}, (), [User(f"u{n}", "reader", "", 1, "", 1) for n in range(MAX_USERS)])
    with pytest.raises(OperationRejectedError) as caught:
        full.set_user("pg", "reader", None, "admin", 2)
    assert caught.value.code is Code.TOO_LARGE
    assert full.set_user("u1", "writer", None, "admin", 2).user_role("u1") == "writer"


def test_a_new_password_outlasts_a_revocation_from_a_clock_that_is_ahead() -> None:
    access = UNRESTRICTED.set_user("pg", "writer", "old", "admin", 5).revoke(
        _revocation("pg", 100, 999)
    )
    for password, is_revoked in ((None, True), ("new", False)):
        user = access.set_user("pg", "writer", password, "admin", 6).users["pg"]
        assert access.is_revoked(Caller("pg", False, user.serial, b"", "writer")) == is_revoked


def test_only_admins_see_hashes_and_the_record_keeps_them() -> None:
    access = unpack_access(
        UNRESTRICTED.set_user("pg", "writer", "hash", "admin", 5).require(True).pack()
    )
    assert access.to_dict(NO_CERTIFICATE)["users"][0].password == "hash"
    assert access.to_dict(Caller("pg"))["users"][0].password == ""
    assert access.to_dict(Caller("web"))["users"] == []


def test_level_3_treats_a_password_id_as_version_0_4_does() -> None:
    """That version takes it for a certificate's key: it matters only if it is revoked."""
    replica = Replica()
    replica.apply_entry(EntryKind.BOOTSTRAPPED, pack_bootstrapped(FEATURE_LEVEL_3, b"a nonce."))
    admin = Caller("root", True)
    user = Caller("pg", False, 5, b"p" * 32, "writer")
    write_as(replica, admin, ("access_user", "pg", "writer"))
    assert write_as(replica, user, ("put", b"k", b"1"))[0].code is Code.OK
    write_as(replica, admin, ("access_revoke", "other", 1, INT_MAX, user.key))
    assert write_as(replica, user, ("put", b"k", b"2"))[0].code is Code.DENIED
