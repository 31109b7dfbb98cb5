"""Tests how the leader validates an admin request from another node."""

import pytest

from dkv._protocol import ops
from dkv_actors.core.cluster.admin_requests import (
    AdminRequest,
    pack_request,
    parse_operation,
    read_request,
)


def test_unknown_argument_is_ignored() -> None:
    request = AdminRequest("member_remove", {"name": "n2", "force": True, "new": 1}, "anna")
    assert parse_operation(request) == ops.MemberRemove("n2", force=True)


@pytest.mark.parametrize("name", ["nonsense", "access_reset", "status"])
def test_operation_that_is_no_admin_request_is_unknown(name: str) -> None:
    assert parse_operation(AdminRequest(name, {}, "anna")) is None


@pytest.mark.parametrize(
    "fields",
    [
        {"name": "n2"},
        {"name": "n2", "force": None},
        {"name": "n2", "force": 1},
        {"name": b"n2", "force": True},
        {"name": "n" * 64, "force": True},
    ],
)
def test_request_with_missing_or_invalid_argument_is_malformed(fields: dict[str, object]) -> None:
    assert read_request(pack_request(AdminRequest("member_remove", fields, "anna"))) is None
