"""What the gateway does about grants and revocations, also if its node lags."""

from typing import Any

import pytest

from dkv.errors import Code
from dkv.limits import INT_MAX, MS, SECOND
from dkv.messages.address import Local
from dkv.messages.messages import AdminCall, FromClient, Refused
from dkv.protocol.frames import pack_message
from dkv_actors.gateway.gateway import REVOKED_GRACE_US
from dkv_actors.gateway.pending import BARRIER_TIMEOUT_US
from tests.simulation.scenarios.secured_world import (
    EVE,
    ROOT,
    WEB,
    SecuredWorld,
    is_revoked,
)
from tests.support.simulator.world import accept_all

CHANGES = {
    "member_add": {"name": "n4"},
    "member_remove": {"name": "n1"},
    "leader_transfer": {},
    "join": {"name": "n4", "disk": 1},
}


# -- revocation ----------------------------------------------------------------------------------
def test_a_revoked_key_is_told_so_whatever_it_sends_and_holds_no_share() -> None:
    world = SecuredWorld()
    world.revoke("eve")
    for op in ("status", "members", "member_list", "tail", "leader_transfer", "open_session"):
        assert is_revoked(world.do(EVE, world.first, op)), op
    assert is_revoked(world.present(EVE, world.first))
    assert is_revoked(world.present("eve:admin:0", world.first))  # a key that was not connected
    assert is_revoked(world.do("eve:admin:0", world.first, "status"))
    gateway = world.nodes[world.first].actors.gateway
    assert (gateway.find_key_holder(EVE), gateway.find_key_holder("eve:admin:0")) == (None, None)
    assert world.present("eve:admin:2", world.first).ok
    assert world.do(WEB, world.first, "status").ok


def test_what_waits_is_denied_first_and_then_the_connections_end() -> None:
    world = SecuredWorld()
    tail = world.begin(EVE, world.follower, "tail", wait_ms=4_000)
    poll = world.begin(EVE, world.follower, "watch", revision=1, wait_ms=4_000)
    world.wait(50 * MS)
    world.revoke("eve")
    assert is_revoked(world.wait_for_outcome(tail, 200 * MS))
    assert is_revoked(world.wait_for_outcome(poll, 200 * MS))
    told_us = world.now_us
    world.run_until(lambda: len(world.cut_off) == 3, SECOND)
    assert sorted(each[:2] for each in world.cut_off) == [(name, {EVE}) for name in world.names]
    assert min(each[2] for each in world.cut_off) > told_us + REVOKED_GRACE_US // 2


@pytest.mark.parametrize("op", [*CHANGES, "tail"])
def test_a_revoked_admin_gets_nothing_from_a_follower_that_lags(op: str) -> None:
    world = SecuredWorld()
    world.lag()
    world.revoke("eve")
    leader = world.nodes[world.first].raft
    before = leader.term, leader.config
    late = world.wait_for_outcome(
        world.begin(EVE, world.follower, op, **CHANGES.get(op, {})), 2 * BARRIER_TIMEOUT_US
    )
    assert (late.code, late.applied, late.error["retry"]) == ("not_ready", "no", "other")
    asked = world.begin(EVE, world.follower, op, **CHANGES.get(op, {}))
    world.wait(100 * MS)
    world.catch_up()
    assert is_revoked(world.wait_for_outcome(asked))
    assert (leader.term, leader.config) == before


def test_a_change_that_has_waited_for_a_leader_is_confirmed_again() -> None:
    """1. The follower confirms the request. 2. It is refused for a passing reason. 3. The admin is
    revoked, which the follower does not apply."""
    world = SecuredWorld()

    def refuses_once(node: str, _actor: Local, msg: Any) -> bool:
        if type(msg) is not AdminCall:
            return True
        world.lag()
        world.begin(ROOT, world.first, "access_revoke", name="eve", serial=1, until=INT_MAX)
        world.deliver(node, Local.GATEWAY, Refused(msg.batch, Code.NO_LEADER))
        return False

    world.message_filter = refuses_once
    refused = world.do(EVE, world.follower, "member_add", name="n4")
    assert (refused.code, refused.applied) == ("no_leader", "no")


def test_members_change_while_one_is_down_and_a_node_without_a_leader_shows_its_log() -> None:
    world = SecuredWorld()
    (third,) = set(world.names) - {world.first, world.follower}
    world.partition(third)
    assert world.do(EVE, world.follower, "member_remove", name=third).ok
    world.wait(2 * SECOND)
    assert world.do(EVE, third, "tail").result["leader"] == ""


def test_a_revocation_holds_after_a_crash_before_the_log_is_applied_again() -> None:
    world = SecuredWorld()
    world.wait(4 * SECOND)
    world.revoke("eve")
    world.wait(200 * MS)  # much less than the time between two commits of state.db
    world.lag()
    world.restart(world.follower)
    world.wait(MS)
    assert is_revoked(world.present(EVE, world.follower))


def test_a_node_that_has_missed_a_revocation_ends_the_key_when_it_catches_up() -> None:
    world = SecuredWorld()
    world.crash(world.follower)
    world.revoke("eve")
    world.start(world.follower)
    assert world.present(EVE, world.follower).ok
    while (outcome := world.do(EVE, world.follower, "leader_transfer")).code != "denied":
        assert outcome.applied == "no"
    world.run_until(lambda: (world.follower, {EVE}) in [each[:2] for each in world.cut_off])


# -- watches -------------------------------------------------------------------------------------
def watch(world: SecuredWorld, start: bytes) -> int:
    fields = {"start": start, "end": start + b"~", "revision": 1, "wait_ms": 4_000}
    return world.begin(WEB, world.follower, "watch", **fields)


def test_a_watch_works_right_after_its_grant_at_a_follower_that_lags() -> None:
    world = SecuredWorld()
    world.change("access_grant", name="web", prefix=b"a")
    world.wait(200 * MS)
    world.lag()
    world.change("access_grant", name="web", prefix=b"b")
    granted = watch(world, b"b")
    other = watch(world, b"c")
    world.wait(100 * MS)
    world.catch_up()
    assert world.wait_for_outcome(other, 100 * MS).code == "denied"
    assert world.do(ROOT, world.first, "put", key=b"b1", value=b"v").ok
    assert [event[0] for event in world.wait_for_outcome(granted).result[0]] == [b"b1"]


def test_a_watch_ends_soon_after_its_grant_is_removed() -> None:
    world = SecuredWorld()
    world.change("access_grant", name="web", prefix=b"a")
    poll = watch(world, b"a")
    world.wait(200 * MS)
    world.change("access_remove", name="web")
    assert world.wait_for_outcome(poll, 200 * MS).code == "denied"
    assert world.nodes[world.follower].actors.gateway.status()["in_flight"] == 0
    assert len(world.said(world.follower, "denied")) == 1


# -- status and the log --------------------------------------------------------------------------
def test_a_restricted_name_sees_nothing_of_other_keys_in_the_status() -> None:
    world = SecuredWorld()
    assert world.do(WEB, world.first, "status").result["machine"]["state_hash"]
    world.change("access_grant", name="web", prefix=b"a")
    asked = [world.begin(who, world.first, "status") for who in (WEB, ROOT)]
    restricted, whole = (world.wait_for_outcome(each).result for each in asked)
    assert (restricted["machine"]["state_hash"], restricted["machine"]["keys"]) == (None, None)
    assert whole["machine"]["state_hash"]
    assert (whole["gateway"]["grants"], whole["gateway"]["revocations"]) == (1, 0)


def test_refusals_and_actions_are_logged_with_name_address_operation_and_key() -> None:
    world = SecuredWorld()
    value = b"the-secret"
    node = world.first
    world.change("access_grant", name="web", prefix=b"a/", write=True)
    assert world.do(WEB, node, "put", key=b"a/1", value=value).ok
    world.do(WEB, node, "put", key=b"b\n\x1b\xff", value=value)
    world.do(WEB, node, "get", key=b"c")
    world.do(WEB, node, "list", start=b"d", end=b"e")
    world.do(WEB, node, "compact", keep=1)
    world.revoke("web")
    world.do(WEB, node, "put", key=b"a/2", value=value)
    world.do(EVE, node, "member_add", name="n4")
    assert [line.split(": ")[:2] for line in world.said(node, "denied")] == [
        ["web at 10.0.0.7", what]
        for what in (
            r"put key='b\n\x1b\xff'",
            "get",
            "list start='d' end='e'",
            "compact keep=1",
            "put key='a/2'",
        )
    ]
    assert 'no grant to read "c"' in world.said(node, "denied")[1]
    assert world.said(node, "admin") == [
        "root at 10.0.0.7: access_grant name='web' prefix='a/' write=True",
        f"root at 10.0.0.7: access_revoke name='web' serial=1 until={INT_MAX}",
        "eve at 10.0.0.7: member_add name='n4'",
    ]
    assert not [line for line in world.nodes[node].log_lines if "secret" in line.message]


def test_a_write_in_the_session_of_another_name_is_told_and_logged_why() -> None:
    world = SecuredWorld()
    session = world.do(EVE, world.first, "open_session").result[0]
    frame = pack_message(999, (("put", b"k", b"v"),), session=session, first=1, lowest=1)
    world.deliver(world.first, Local.GATEWAY, FromClient(WEB.encode(), WEB, frame))
    assert "belongs to another name" in world.wait_for_outcome(999).error["words"]
    assert "belongs to another name" in world.said(world.first, "denied")[0]


def test_a_revoked_key_gets_no_list_of_members_that_has_waited_for_a_leader() -> None:
    world = SecuredWorld()
    world.message_filter = lambda _node, _actor, msg: type(msg) is not AdminCall
    asked = world.begin(WEB, world.follower, "member_list")
    world.revoke("web")
    world.wait(100 * MS)
    world.message_filter = accept_all
    assert world.do(ROOT, world.first, "leader_transfer", name=world.follower).ok
    assert is_revoked(world.wait_for_outcome(asked))
