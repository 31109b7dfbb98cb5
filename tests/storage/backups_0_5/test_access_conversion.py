"""Converting the access rules of dkv 0.5.0 does not change which keys a user may access."""

from itertools import product
from pathlib import Path
from random import Random
from typing import Any

import pytest

from dkv._errors import Misconfigured
from dkv._ids import ClusterSeed
from dkv._packing import pack
from dkv._protocol.ranges import end_of_prefix
from dkv_actors.core.kv.access import unpack_access
from dkv_actors.core.limits import MAX_USERS
from dkv_actors.core.messages.payloads import Caller
from dkv_services.backup.file_format import BackupHeader, BackupSummary
from dkv_services.backup.legacy import (
    WidenedAccess,
    convert_segment_header,
    is_converted_access,
    read_widened_access,
)
from dkv_services.restore.new_directory import restore

_PERMISSIONS = list(product((b"", b"a", b"ab", b"b"), (False, True)))
_ROLE_NAMES = ("admin", "admin-custom", "backup", "reader", "team", "writer")


def _convert(**fields: Any) -> bytes:
    old = {"required": False, "names": [], "revoked": [], "users": []} | fields
    header = {"name": "", "compacted": 0, "leases": [], "access": pack(old)}
    return bytes(convert_segment_header(header)["access"])


@pytest.mark.parametrize("bound", ["reader", "writer", "admin"])
def test_user_keeps_exactly_its_access(bound: str) -> None:
    rng = Random(1)
    for required, has_grants, has_roles, _ in product(*[(False, True)] * 3, range(20)):
        roles = {name: rng.sample(_PERMISSIONS, rng.randrange(3)) for name in _ROLE_NAMES}
        grants = rng.sample(_PERMISSIONS, rng.randrange(4) * has_grants)
        assigned = rng.sample(_ROLE_NAMES, rng.randrange(3) * has_roles)
        packed = _convert(
            required=required,
            names=[("u", [(*grant, "admin", 1) for grant in grants])] * has_grants,
            users=[("u", bound, "", 1, "admin", 1)],
            roles=[
                (name, [(start, end_of_prefix(start), write, "admin", 1) for start, write in rows])
                for name, rows in roles.items()
            ],
            user_roles=[("u", assigned)] * has_roles,
        )
        permissions = unpack_access(packed).permissions_for(Caller("u"))
        assert permissions.is_admin == permissions.may_back_up == (bound == "admin")

        rows = grants + [row for name in assigned for row in roles[name]]
        if bound == "admin" or not (required or has_grants or has_roles):
            rows = [(b"", True)]
        for key, write in product((b"a", b"ab", b"b", b"c"), (False, True)):
            is_granted = any(key.startswith(start) and level >= write for start, level in rows)
            was_allowed = is_granted and not (write and bound == "reader")
            assert permissions.covers(key, key + b"\0", write) == was_allowed


def test_names_that_may_gain_access_are_reported() -> None:
    packed = _convert(
        names=[
            ("deleted", [(b"a", False, "admin", 1)]),
            ("web", [(b"a", True, "admin", 1)]),
            ("former", []),
            ("idle", []),
        ],
        users=[(name, "writer", "", 1, "admin", 1) for name in ("idle", "pg")],
    )
    assert read_widened_access(packed) == WidenedAccess(
        on_etcd_port=["deleted", "web"], by_user_roles=["pg"], by_grants=["web"]
    )


def test_anonymous_leases_lose_their_owner() -> None:
    leases = [(1, 5, "etcd port"), (2, 5, "web")]
    header = convert_segment_header({"name": "", "compacted": 0, "leases": leases, "access": b""})
    assert header["leases"] == [(1, 5, ""), (2, 5, "web")]


def test_restored_rules_no_longer_count_as_converted() -> None:
    assert is_converted_access(_convert())
    assert not is_converted_access(unpack_access(_convert()).pack())


@pytest.mark.ci
def test_restore_refuses_rules_that_exceed_the_limits(tmp_path: Path) -> None:
    access = _convert(names=[(f"u{number}", []) for number in range(MAX_USERS + 1)])
    header = BackupHeader(b"", 2, 1, 1, 0, 0, 0, 0, 0, access=access)
    summary = BackupSummary(header, 0, 0, 0, 0, 0, b"")
    with pytest.raises(Misconfigured, match="--reset-access"):
        restore(tmp_path, "n1", ClusterSeed(b"", "dkv", ("n1",), b"id"), summary, [], Random(1))
