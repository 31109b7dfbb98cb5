"""Tests that the node authorizes the users of the etcd API.

The etcd API server is a privileged client of its node. It authenticates etcd users and forwards
their requests with the user's name, but the node decides what each user may do.
"""

from typing import Any

import pytest

from dkv._limits import INT_MAX
from dkv._protocol.ops import operation
from dkv._protocol.schema import RawOp
from tests.simulation.scenarios.etcd_user_world import ETCD_SERVER, GET, PUT, EtcdUserWorld
from tests.simulation.scenarios.secured_world import ROOT


def test_user_is_recorded_as_author_and_limited_by_roles() -> None:
    world = EtcdUserWorld()
    world.change_access("access_unassign", name="pg", role="writer")
    world.change_access("access_role_grant", name="@pg", start=b"pg/", end=b"pg0", write=True)
    assert world.call_as_user("pg", PUT).ok
    assert world.call_as_user("pg", GET).item.author == "pg"
    for op in (("put", b"other", b""), ("get", b"other"), ("compact",), ("access_auth", False)):
        assert world.call_as_user("pg", op).code == "denied"
    assert world.call_as_user("unknown", GET).code == "denied"


def test_admin_cannot_impersonate_user() -> None:
    assert EtcdUserWorld().call_as_user("pg", GET, sender=ROOT).code == "denied"


@pytest.mark.ci
@pytest.mark.parametrize("op", [PUT, GET])
@pytest.mark.parametrize(
    ("change", "values"),
    [
        ("access_user_delete", {}),
        ("access_unassign", {"role": "writer"}),
        ("access_revoke", {"serial": 5, "until": INT_MAX}),
    ],
    ids=["removed", "unassigned", "revoked"],
)
def test_user_change_is_enforced_on_lagging_node(
    op: RawOp, change: str, values: dict[str, Any]
) -> None:
    world = EtcdUserWorld()
    world.pause_apply()
    world.change_access(change, name="pg", **values)
    request_id = world.submit_as_user("pg", op, world.follower)
    world.wait(100_000)
    world.resume_apply()
    assert world.wait_for_outcome(request_id).code == "denied"


@pytest.mark.parametrize("is_recreated", [False, True])
def test_old_password_is_denied_on_lagging_node(is_recreated: bool) -> None:
    world = EtcdUserWorld()
    old_password_id = world.set_password("old")
    world.wait(200_000)
    world.pause_apply()
    if is_recreated:
        world.change_access("access_user_delete", name="pg")
        world.add_user("pg", "writer")
    new_password_id = world.set_password("old" if is_recreated else "new")
    watch = operation("watch", start=b"a", end=b"b", revision=1, wait_ms=4_000)
    request_ids = [
        world.submit_as_user("pg", op, world.follower, password_id=old_password_id)
        for op in (PUT, GET, watch)
    ]
    world.wait(100_000)
    world.resume_apply()
    assert [world.wait_for_outcome(request_id).code for request_id in request_ids] == ["denied"] * 3
    assert world.call_as_user("pg", PUT, password_id=new_password_id).ok
    # No password id means that the user logged in with a certificate.
    assert world.call_as_user("pg", PUT).ok


def test_token_key_requires_etcd_server_and_current_password() -> None:
    """A token key is the public key that verifies a user's auth tokens."""
    world = EtcdUserWorld()
    fields = {"name": "pg", "password_id": world.set_password("old"), "public_key": bytes(32)}
    assert world.call_as(ROOT, world.initial_leader, "access_token_key", **fields).code == "denied"
    assert world.call_as(ETCD_SERVER, world.initial_leader, "access_token_key", **fields).ok
    world.set_password("new")
    assert (
        world.call_as(ETCD_SERVER, world.initial_leader, "access_token_key", **fields).code
        == "condition_failed"
    )
    assert not world.nodes[world.initial_leader].state.access.users["pg"].token_key
