"""Tests that roles and certificate revocations are enforced, even on a lagging node.

A fake certificate has the form "name:role:serial", and doubles as the key of its connection.
"""

from typing import Any

import pytest

from dkv._errors import Code
from dkv._limits import INT_MAX, MS, SECOND
from dkv._protocol.frames import pack_message
from dkv._protocol.ranges import end_of_prefix
from dkv._protocol.status import NodeStatus
from dkv_actors.core.messages.address import Local
from dkv_actors.core.messages.messages import AdminCall, FromClient, Refused
from dkv_actors.gateway.gateway import REVOKED_GRACE_US
from tests.simulation.scenarios.secured_world import EVE, ROOT, WEB, SecuredWorld, is_revoked
from tests.support.protocol.requests import event_keys, session_header
from tests.support.simulator.world import accept_all

APP = "app:none:1"  # A certificate without a role.
ADMIN_REQUESTS = {
    "member_add": {"name": "n4"},
    "member_remove": {"name": "n1"},
    "leader_transfer": {},
    "join": {"name": "n4", "disk_id": 1},
}


# -- Revocation ------------------------------------------------------------------------------------
def test_revoked_certificate_is_denied_for_every_operation() -> None:
    world = SecuredWorld()
    world.revoke("eve")
    for op in ("status", "members", "member_list", "tail", "leader_transfer", "open_session"):
        assert is_revoked(world.call_as(EVE, world.initial_leader, op)), op
    assert is_revoked(world.authenticate(EVE, world.initial_leader))
    # A key that was not connected.
    assert is_revoked(world.authenticate("eve:admin:0", world.initial_leader))
    assert is_revoked(world.call_as("eve:admin:0", world.initial_leader, "status"))
    gateway = world.nodes[world.initial_leader].actors.gateway
    # Neither key counts as authenticated any more.
    assert (gateway.find_key_holder(EVE), gateway.find_key_holder("eve:admin:0")) == (None, None)
    assert world.authenticate("eve:admin:2", world.initial_leader).ok
    assert world.call_as(WEB, world.initial_leader, "status").ok


def test_pending_requests_are_denied_before_connections_close() -> None:
    world = SecuredWorld()
    tail = world.submit_as(EVE, world.follower, "tail", wait_ms=4_000)
    poll = world.submit_as(EVE, world.follower, "watch", revision=1, wait_ms=4_000)
    world.wait(50 * MS)
    world.revoke("eve")
    assert is_revoked(world.wait_for_outcome(tail, 200 * MS))
    assert is_revoked(world.wait_for_outcome(poll, 200 * MS))
    # Connections stay open for REVOKED_GRACE_US, so that the denials can reach the client.
    denied_us = world.now_us
    world.run_until(lambda: len(world.disconnects) == 3, SECOND)
    assert sorted((disconnect.node, disconnect.keys) for disconnect in world.disconnects) == [
        (name, {EVE}) for name in world.names
    ]
    assert (
        min(disconnect.time_us for disconnect in world.disconnects)
        > denied_us + REVOKED_GRACE_US // 2
    )


@pytest.mark.parametrize("op", [*ADMIN_REQUESTS, "tail"])
def test_lagging_follower_does_not_serve_revoked_admin(op: str) -> None:
    world = SecuredWorld()
    world.pause_apply()
    world.revoke("eve")
    leader = world.nodes[world.initial_leader].raft
    before = leader.term, leader.config
    # The follower first waits to catch up with the leader, for at most two election timeouts.
    outcome = world.wait_for_outcome(
        world.submit_as(EVE, world.follower, op, **ADMIN_REQUESTS.get(op, {})),
        2 * world.timing.election_us_max,
    )
    # The retry hint "other" tells the client to try another node.
    assert (outcome.code, outcome.applied, outcome.error["retry"]) == ("not_ready", "no", "other")
    request_id = world.submit_as(EVE, world.follower, op, **ADMIN_REQUESTS.get(op, {}))
    world.wait(100 * MS)
    world.resume_apply()
    assert is_revoked(world.wait_for_outcome(request_id))
    assert (leader.term, leader.config) == before


def test_admin_request_is_authorized_again_after_waiting_for_leader() -> None:
    """The admin is revoked between two attempts to forward a request.

    1. The follower authorizes the request.
    2. The request fails with a transient error.
    3. The admin is revoked, but the follower does not apply the revocation.
    """
    world = SecuredWorld()

    def reject_once(node: str, _actor: Local, msg: Any) -> bool:
        # The gateway forwards an admin request in an `AdminCall`.
        if type(msg) is not AdminCall:
            return True
        world.pause_apply()
        world.submit_as(
            ROOT, world.initial_leader, "access_revoke", name="eve", serial=1, until=INT_MAX
        )
        world.deliver(node, Local.GATEWAY, Refused(msg.batch, Code.NO_LEADER))
        return False

    world.message_filter = reject_once
    rejection = world.call_as(EVE, world.follower, "member_add", name="n4")
    assert (rejection.code, rejection.applied) == ("no_leader", "no")


def test_membership_change_and_tail_work_during_partition() -> None:
    world = SecuredWorld()
    (third,) = set(world.names) - {world.initial_leader, world.follower}
    world.partition(third)
    assert world.call_as(EVE, world.follower, "member_remove", name=third).ok
    world.wait(2 * SECOND)
    assert world.call_as(EVE, third, "tail").result["leader"] == ""


def test_revocation_is_enforced_after_crash_before_log_replay() -> None:
    world = SecuredWorld()
    world.wait(4 * SECOND)
    world.revoke("eve")
    world.wait(200 * MS)  # Much less than the time between two commits of state.db.
    world.pause_apply()
    world.restart(world.follower)
    world.wait(MS)
    assert is_revoked(world.authenticate(EVE, world.follower))


def test_node_disconnects_revoked_client_after_catching_up() -> None:
    world = SecuredWorld()
    world.crash(world.follower)
    world.revoke("eve")
    world.start(world.follower)
    assert world.authenticate(EVE, world.follower).ok
    while (outcome := world.call_as(EVE, world.follower, "leader_transfer")).code != "denied":
        assert outcome.applied == "no"
    world.run_until(
        lambda: (
            (world.follower, {EVE})
            in [(disconnect.node, disconnect.keys) for disconnect in world.disconnects]
        )
    )


# -- Roles -----------------------------------------------------------------------------------------
def connect_app(*roles: str) -> SecuredWorld:
    """Return a cluster to which APP is connected. Its user has the given roles."""
    world = SecuredWorld()
    for node in world.names:
        assert world.authenticate(APP, node).ok
    if roles:
        world.change_access("access_user_add", name="app")
    for role in roles:
        world.change_access("access_assign", name="app", role=role)
    world.wait(200 * MS)
    return world


def grant(world: SecuredWorld, prefix: bytes, write: bool = False) -> None:
    end = end_of_prefix(prefix)
    world.change_access("access_role_grant", name="@app", start=prefix, end=end, write=write)


def test_lagging_follower_does_not_serve_former_admin() -> None:
    world = connect_app("admin")
    pending_tail = world.submit_as(APP, world.follower, "tail", wait_ms=4_000)
    world.wait(50 * MS)
    world.pause_apply()
    world.change_access("access_unassign", name="app", role="admin")
    requests: dict[str, Any] = {**ADMIN_REQUESTS, "tail": {}, "snapshot": {}, "compact": {}}
    del requests["join"]  # Its weight would exhaust the connection's limit.
    ids = [world.submit_as(APP, world.follower, op, **fields) for op, fields in requests.items()]
    world.wait(100 * MS)
    world.resume_apply()
    assert {world.wait_for_outcome(request).code for request in (pending_tail, *ids)} == {"denied"}


def test_lagging_follower_does_not_deny_new_writer() -> None:
    world = connect_app()
    world.pause_apply()
    grant(world, b"a", write=True)
    request_id = world.submit_as(APP, world.follower, "put", key=b"a", value=b"")
    world.wait(100 * MS)
    world.resume_apply()
    outcome = world.wait_for_outcome(request_id)
    assert (outcome.code, outcome.applied) == ("not_ready", "no")
    assert world.call_as(APP, world.follower, "put", key=b"a", value=b"").ok


# -- Watches ---------------------------------------------------------------------------------------
def watch(world: SecuredWorld, start: bytes) -> int:
    fields = {"start": start, "end": start + b"~", "revision": 1, "wait_ms": 4_000}
    return world.submit_as(APP, world.follower, "watch", **fields)


def test_watch_works_right_after_its_grant_at_follower_that_lags() -> None:
    world = connect_app()
    grant(world, b"a")
    world.wait(200 * MS)
    world.pause_apply()
    grant(world, b"b")
    permitted_watch = watch(world, b"b")
    forbidden_watch = watch(world, b"c")
    world.wait(100 * MS)
    world.resume_apply()
    assert world.wait_for_outcome(forbidden_watch, 100 * MS).code == "denied"
    assert world.call_as(ROOT, world.initial_leader, "put", key=b"b1", value=b"v").ok
    assert event_keys(world.wait_for_outcome(permitted_watch)) == [b"b1"]


def test_watch_is_denied_soon_after_grant_is_removed() -> None:
    world = connect_app()
    grant(world, b"a")
    poll = watch(world, b"a")
    world.wait(200 * MS)
    world.change_access("access_role_delete", name="@app")
    assert world.wait_for_outcome(poll, 200 * MS).code == "denied"
    assert world.nodes[world.follower].actors.gateway.status().in_flight == 0
    assert len(world.get_log_messages(world.follower, "denied")) == 1


# -- Status and the log ----------------------------------------------------------------------------
def test_status_hides_key_statistics_from_restricted_principal() -> None:
    world = connect_app()
    assert NodeStatus.from_wire(
        world.call_as(WEB, world.initial_leader, "status").result
    ).state_machine.state_hash
    grant(world, b"a")
    request_ids = [
        world.submit_as(certificate, world.initial_leader, "status") for certificate in (APP, ROOT)
    ]
    restricted_status, full_status = (
        NodeStatus.from_wire(world.wait_for_outcome(request_id).result)
        for request_id in request_ids
    )
    assert restricted_status.state_machine.state_hash is None
    assert restricted_status.state_machine.keys is None
    assert full_status.state_machine.state_hash
    assert (full_status.gateway.permissions, full_status.gateway.revocations) == (1, 0)


def test_denials_and_admin_actions_are_logged_without_values() -> None:
    world = connect_app()
    value = b"the-secret"
    node = world.initial_leader
    grant(world, b"a/", write=True)
    assert world.call_as(APP, node, "put", key=b"a/1", value=value).ok
    world.call_as(APP, node, "put", key=b"b\n\x1b\xff", value=value)
    world.call_as(APP, node, "get", key=b"c")
    world.call_as(APP, node, "list", start=b"d", end=b"e")
    world.call_as(APP, node, "compact", keep=1)
    world.revoke("app")
    world.call_as(APP, node, "put", key=b"a/2", value=value)
    world.call_as(EVE, node, "member_add", name="n4")
    assert [line.split(": ")[:2] for line in world.get_log_messages(node, "denied")] == [
        ["app at 10.0.0.7", description]
        for description in (
            r"put key='b\n\x1b\xff'",
            "get",
            "list start='d' end='e'",
            "compact keep=1",
            "put key='a/2'",
        )
    ]
    assert 'no read access to "c"' in world.get_log_messages(node, "denied")[1]
    assert world.get_log_messages(node, "admin") == [
        "root at 10.0.0.7: access_role_grant name='@app' start='a/' end='a0' write=True",
        f"root at 10.0.0.7: access_revoke name='app' serial=1 until={INT_MAX}",
        "eve at 10.0.0.7: member_add name='n4'",
    ]
    assert not [line for line in world.nodes[node].log_lines if "secret" in line.message]


def test_write_in_another_principals_session_is_denied_and_logged() -> None:
    world = SecuredWorld()
    session, _ttl_ms = world.call_as(EVE, world.initial_leader, "open_session").result
    frame = pack_message(999, (("put", b"k", b"v"),), **session_header(session))
    world.deliver(world.initial_leader, Local.GATEWAY, FromClient(WEB.encode(), WEB, frame))
    assert "belongs to another user" in world.wait_for_outcome(999).error_message
    assert "belongs to another user" in world.get_log_messages(world.initial_leader, "denied")[0]


def test_pending_member_list_is_denied_after_revocation() -> None:
    world = SecuredWorld()
    world.message_filter = lambda _name, _actor, msg: type(msg) is not AdminCall
    request_id = world.submit_as(WEB, world.follower, "member_list")
    world.revoke("web")
    world.wait(100 * MS)
    world.message_filter = accept_all
    assert world.call_as(ROOT, world.initial_leader, "leader_transfer", name=world.follower).ok
    assert is_revoked(world.wait_for_outcome(request_id))
