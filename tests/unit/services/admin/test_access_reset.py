"""A reset against an intruder who forges revocations, or acts between its requests."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest
from msgspec.structs import replace

from dkv._host.clock import now_ms
from dkv._protocol import ops
from dkv._protocol.access import Revocation
from dkv._security.certificate import Certificate
from dkv.client import Client
from dkv_actors.core.kv.access import ADMIN, NO_RULES, Access, apply_change
from dkv_actors.core.messages.payloads import Caller
from dkv_services.admin.access_reset import (
    build_reset_rules,
    fetch_reset_plan,
    plan_reset,
    reset_cluster,
)
from dkv_services.admin.revocations import revocation_expiry_s
from dkv_services.certs.revocation_file import RevocationRecord
from dkv_services.tool_errors import PreconditionError

NOW_MS = now_ms()
OPERATOR = Caller("admin", ADMIN, NOW_MS, b"a" * 32)
ATTACKER = Caller("attacker", ADMIN, NOW_MS - 9, b"t" * 32)
RECORD = RevocationRecord("attacker", NOW_MS - 5, None)
GENUINE = Revocation("attacker", RECORD.serial, revocation_expiry_s(RECORD.serial), b"", "admin", 1)


def run_reset(
    access: Access, records: list[RevocationRecord], after_change: Callable[[Access], Access]
) -> Access:
    def execute(op: Any) -> None:
        nonlocal access
        access = after_change(apply_change(access, op, OPERATOR, NOW_MS))

    def revoke(name: str, serial: int, until: int, public_key: bytes | None) -> None:
        execute(ops.AccessRevoke(name, serial, until, public_key or b""))

    methods = SimpleNamespace(
        reset=lambda: execute(ops.AccessReset()),
        revoke=revoke,
        rules=lambda consistency: access.to_result(OPERATOR),
    )
    kv = cast(Client, SimpleNamespace(execute=execute, access=methods))
    caller = SimpleNamespace(name=OPERATOR.name, serial=OPERATOR.serial, curve_key=OPERATOR.key)
    reset_cluster(kv, cast(Certificate, caller), fetch_reset_plan(kv, records), records)
    return access


def add_back_door(access: Access) -> Access:
    if access.is_revoked(ATTACKER):
        return access
    return apply_change(access, ops.AccessRoleGrant("@mole", b"", b"", True), ATTACKER, NOW_MS)


@pytest.mark.parametrize(
    "entries",
    [
        (replace(GENUINE, until=GENUINE.until - 1),),
        (replace(GENUINE, until=GENUINE.until - 1, author="mole"),),
        (replace(GENUINE, serial=NOW_MS), replace(GENUINE, serial=1)),
        (GENUINE, replace(GENUINE, author="mole")),
    ],
)
def test_forged_revocations_are_replaced_without_a_gap(entries: tuple[Revocation, ...]) -> None:
    def assert_revoked(access: Access) -> Access:
        assert access.is_revoked(ATTACKER)
        return access

    (entry,) = run_reset(Access(revoked=entries), [RECORD], assert_revoked).revoked
    assert (entry.serial, entry.until) == (GENUINE.serial, GENUINE.until)


def test_user_added_before_the_revocation_returns_is_deleted() -> None:
    assert not run_reset(NO_RULES, [RECORD], add_back_door).users


def test_reset_fails_while_an_unrevoked_admin_interferes() -> None:
    with pytest.raises(PreconditionError, match="during the reset"):
        run_reset(NO_RULES, [], add_back_door)


def test_restored_rules_omit_expired_records_and_need_no_further_reset() -> None:
    records = [RevocationRecord("ancient", 1, None), RECORD, RECORD]
    access = build_reset_rules(records)
    assert [entry.name for entry in access.revoked] == ["attacker"]
    assert plan_reset(access, records).is_empty
