"""Tests membership changes, leadership transfer and address changes.

A member is identified by its name and its disk id. `member_add` invites a name, and the node then
joins with its disk id.
"""

from dataclasses import replace
from typing import Any
from unittest.mock import patch

import pytest
from msgspec import structs

from dkv._errors import Code, EvictedError, ExitCode
from dkv._limits import MS, SECOND
from dkv_actors.core.cluster.admin import Admin
from dkv_actors.core.cluster.admin_requests import AdminRequest, pack_request
from dkv_actors.core.messages.messages import (
    AdminCall,
    AppendAccepted,
    AppendEntries,
    LogLine,
    Removed,
    RequestVote,
    TimeoutNow,
)
from dkv_actors.core.raft.membership import MembershipError
from tests.simulation.scenarios.helpers import get_exit_code
from tests.support.protocol.requests import session_header
from tests.support.seeds import seeds
from tests.support.simulator.admin import FIRST_ADMIN_BATCH
from tests.support.simulator.world import World, accept_all


def start_cluster(seed: int, *names: str) -> tuple[World, str]:
    """Return a running cluster that contains one key, and its leader."""
    world = World(seed, names or ("n1", "n2", "n3"))
    leader = world.serve()
    assert world.put(leader, b"before", b"1").ok
    return world, leader


def get_role(world: World, node: str, name: str) -> str:
    members = world.call_admin(node, "member_list").members
    return next((member.role for member in members if member.name == name), "none")


# -- Adding members --------------------------------------------------------------------------------
@pytest.mark.parametrize("seed", seeds(4))
def test_invited_node_joins_as_learner_and_is_promoted_when_caught_up(seed: int) -> None:
    world, leader = start_cluster(seed)
    follower = next(name for name in world.names if name != leader)
    assert world.call_admin(follower, "member_add", name="n4").members[-1].role == "invited"
    world.create_joining_node("n4")
    world.start("n4")
    world.run(2 * SECOND)
    assert world.voters() == ["n1", "n2", "n3"]
    assert world.leader() == leader
    assert world.request_join("n4", follower).members[-1].role == "learner"
    world.run_until(lambda: "n4" in world.voters())
    world.run_until(world.is_serving)
    assert world.put("n4", b"k", b"v").ok
    assert world.get("n4", b"before", serializable=True).item


def test_permanent_learner_never_votes() -> None:
    world, leader = start_cluster(1)
    world.join("n4", leader, learner=True)
    world.run(2 * SECOND)
    assert get_role(world, leader, "n4") == "learner"
    others = [name for name in ("n1", "n2", "n3") if name != leader]
    for name in others:
        world.crash(name)
    reply = world.call(leader, "put", {"ttl_ms": 500}, key=b"k", value=b"v")
    assert not reply.ok
    world.run(3 * SECOND)
    assert world.leader() is None
    world.start(*others)
    world.run_until(world.is_serving)
    assert not world.nodes["n4"].is_leader


def test_join_is_rejected_for_uninvited_node_or_unknown_disk() -> None:
    world, leader = start_cluster(2)
    world.create_joining_node("n4")
    world.start("n4")
    assert world.request_join("n4", leader) is Code.MEMBER_NOT_ADDED
    follower = next(name for name in world.names if name != leader)
    response = world.wait_for_admin_response(
        world.submit_admin(leader, "join", name=follower, **join_fields(follower, disk_id=99))
    )
    assert response.code == Code.DISK_ID_MISMATCH
    assert f"dkvctl member replace {follower}`".encode() in response.result


def join_fields(name: str, **extra_fields: Any) -> dict[str, Any]:
    return {"peer_address": f"{name}:2380", "client_address": f"{name}:3000", **extra_fields}


@pytest.mark.parametrize("seed", seeds(3))
def test_learner_unaware_of_its_promotion_still_votes(seed: int) -> None:
    """From etcd-io/raft, campaign_learner_must_vote."""
    world, leader = start_cluster(seed)
    world.join("n4", leader, learner=True)
    world.run(SECOND)
    world.peer_filter = lambda _sender, receiver, msg: (
        receiver != "n4" or not isinstance(msg, AppendEntries)
    )
    assert not isinstance(world.call_admin(leader, "member_promote", name="n4"), Code)
    other = next(name for name in ("n1", "n2", "n3") if name != leader)
    world.crash(leader)
    world.crash(other)
    survivor = next(name for name in ("n1", "n2", "n3") if world.nodes[name].actors is not None)
    assert world.nodes["n4"].raft.config.voters == ("n1", "n2", "n3")
    world.start(other)
    # This node cannot vote, so a quorum of three out of four needs n4.
    world.partition(other)
    world.run(3 * SECOND)
    world.heal()
    world.peer_filter = accept_all
    world.run_until(lambda: world.leader() in (survivor, other, "n4"))
    world.run_until(lambda: "n4" in world.nodes[world.leader() or survivor].raft.config.voters)


# -- A lost disk -----------------------------------------------------------------------------------
def lose_disk(world: World, name: str) -> None:
    world.crash(name)
    world.wipe(name)
    world.create_joining_node(name)


@pytest.mark.parametrize("seed", seeds(6))
def test_lost_disk_can_be_replaced(seed: int) -> None:
    """Depending on the seed, the leader has noticed the loss or not yet."""
    world, leader = start_cluster(seed)
    wiped_node = [name for name in world.names if name != leader][seed % 2]
    lose_disk(world, wiped_node)
    world.run((seed % 3) * SECOND)
    assert "voter" in [
        member.role
        for member in request_replacement(world, leader, wiped_node)
        if member.name == wiped_node
    ]
    world.start_node(wiped_node)
    (member,) = [
        member
        for member in world.request_join(wiped_node, leader).members
        if member.name == wiped_node
    ]
    assert (member.role, member.auto_promote) == ("learner", True)
    world.run_until(lambda: wiped_node in world.voters())
    world.run_until(world.is_serving)
    assert world.get(wiped_node, b"before").item


def test_replacement_disk_is_not_mistaken_for_rollback() -> None:
    """The new leader never had contact with the lost disk, but knows what it acknowledged.

    The empty new disk lacks those entries, which must not be reported as data loss (a rollback).
    """
    world, leader = start_cluster(8)
    for number in range(20):
        assert world.put(leader, b"%d" % number, b"v").ok
    world.run(SECOND)
    wiped_node, transferee = (name for name in world.names if name != leader)
    lose_disk(world, wiped_node)
    assert not isinstance(world.call_admin(leader, "leader_transfer", name=transferee), Code)
    world.run_until(lambda: world.leader() == transferee)
    request_replacement(world, transferee, wiped_node)
    world.start_node(wiped_node)
    world.request_join(wiped_node, transferee)
    world.run_until(lambda: wiped_node in world.voters())
    world.run(SECOND)
    assert world.nodes[wiped_node].exit_error is None


def request_replacement(world: World, endpoint: str, name: str) -> Any:
    return world.call_admin(endpoint, "member_replace", name=name).members


@pytest.mark.parametrize("is_down", [False, True])
def test_working_disk_stays_member_after_mistaken_replace(is_down: bool) -> None:
    """An operator repeats `member replace` after the new disk has joined and is perhaps down."""
    world, leader = start_cluster(3)
    name = next(name for name in world.names if name != leader)
    disk_id = world.nodes[name].raft.disk_id
    if is_down:
        world.crash(name)
        world.run(3 * SECOND)
    request_replacement(world, leader, name)
    if is_down:
        world.restart(name)
    world.run_until(lambda: not world.nodes[leader].raft.config.record(name).is_replaceable)
    world.run(SECOND)
    assert world.voters() == ["n1", "n2", "n3"]
    assert world.nodes[leader].raft.config.get_disk_id(name) == disk_id
    response = world.wait_for_admin_response(
        world.submit_admin(leader, "join", name=name, **join_fields(name, disk_id=99))
    )
    assert response.code == Code.DISK_ID_MISMATCH, "the member is still replaceable"


def test_new_disk_cannot_replace_working_disk() -> None:
    """The old disk is slow: its node responds to heartbeats, but has not acknowledged entries."""
    world, leader = start_cluster(5)
    name = next(name for name in world.names if name != leader)
    world.peer_filter = lambda sender, _receiver, msg: (
        not (sender == name and isinstance(msg, AppendAccepted))
    )
    request_replacement(world, leader, name)
    world.run(SECOND)
    assert world.nodes[leader].raft.config.record(name).is_replaceable
    response = world.wait_for_admin_response(
        world.submit_admin(leader, "join", name=name, **join_fields(name, disk_id=99))
    )
    assert response.code == Code.CHANGE_PENDING
    assert b"is still running" in response.result


def test_replace_of_unknown_member_is_rejected() -> None:
    world, leader = start_cluster(5)
    assert world.call_admin(leader, "member_replace", name="n4") is Code.MEMBER_NOT_FOUND


def test_learner_rejoins_with_new_disk() -> None:
    world, leader = start_cluster(6)
    world.join("n4", leader, learner=True)
    lose_disk(world, "n4")
    world.start_node("n4")
    assert get_role(world, leader, "n4") == "learner"
    (member,) = [
        member for member in world.request_join("n4", leader).members if member.name == "n4"
    ]
    assert member.role == "learner"
    assert member.disk_id == world.nodes["n4"].disk.hard_state.disk_id


# -- Removing members ------------------------------------------------------------------------------
@pytest.mark.parametrize("seed", seeds(4))
def test_removed_follower_exits_without_disrupting_cluster(seed: int) -> None:
    world, leader = start_cluster(seed)
    removed_node = next(name for name in world.names if name != leader)
    term = world.nodes[leader].raft.term
    assert removed_node not in [
        member.name
        for member in world.call_admin(leader, "member_remove", name=removed_node).members
    ]
    world.run_until(lambda: world.nodes[removed_node].exit_error is not None)
    assert get_exit_code(world, removed_node) is ExitCode.REMOVED
    message = str(world.nodes[removed_node].exit_error)
    assert f"{removed_node} was removed from the cluster (log entry" in message
    for _ in range(2):
        world.start(removed_node)
        world.run_until(lambda: world.nodes[removed_node].exit_error is not None)
        assert get_exit_code(world, removed_node) is ExitCode.REMOVED
    world.run(5 * SECOND)
    assert (world.leader(), world.nodes[leader].raft.term) == (leader, term)
    assert world.put(leader, b"k", b"v").ok


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(3))
def test_evicting_old_disk_of_reinvited_name_requires_majority(seed: int) -> None:
    world, leader = start_cluster(seed, "n1", "n2", "n3", "n4", "n5")
    removed_node = next(name for name in world.names if name != leader)
    world.crash(removed_node)
    world.call_admin(leader, "member_remove", name=removed_node)
    world.call_admin(leader, "member_add", name=removed_node)
    world.run(5 * SECOND)
    world.held_frames.clear()
    # Only two of the four other members can report the removal, which is not a majority.
    reachable_nodes = [name for name in world.names if name != removed_node][:2]
    world.peer_filter = lambda sender, receiver, msg: (
        receiver != removed_node or (sender in reachable_nodes and isinstance(msg, Removed))
    )
    world.start(removed_node)
    world.run(10 * SECOND)
    assert get_exit_code(world, removed_node) is None
    world.peer_filter = lambda _sender, receiver, msg: (
        receiver != removed_node or isinstance(msg, Removed)
    )
    world.run_until(lambda: world.nodes[removed_node].exit_error is not None)
    # This error means that the cluster will never accept the node's data directory again.
    assert isinstance(world.nodes[removed_node].exit_error, EvictedError)


@pytest.mark.parametrize("seed", seeds(3))
def test_delayed_removal_notice_does_not_stop_new_node_with_same_name(seed: int) -> None:
    """The `Removed` messages were queued in the members' sockets while the node was down."""
    world, leader = start_cluster(seed)
    removed_node = next(name for name in world.names if name != leader)
    world.crash(removed_node)
    world.call_admin(leader, "member_remove", name=removed_node)
    world.peer_filter = lambda _sender, _receiver, msg: not isinstance(msg, Removed)
    world.start(removed_node)
    world.run_until(lambda: len({sender for sender, *_ in world.held_frames}) == 2)
    world.crash(removed_node)
    world.wipe(removed_node)
    world.call_admin(leader, "member_add", name=removed_node)
    world.create_joining_node(removed_node)
    world.start(removed_node)
    for frame in world.held_frames:
        world.receive(*frame)
    world.run(100 * MS)
    assert get_exit_code(world, removed_node) is None
    world.request_join(removed_node, leader)
    world.run_until(lambda: world.is_serving(removed_node))


@pytest.mark.parametrize("seed", seeds(4))
def test_removed_learner_exits(seed: int) -> None:
    """A learner never campaigns, so it cannot learn of its removal from a vote response."""
    world, leader = start_cluster(seed)
    world.join("n4", leader, learner=True)
    world.run(SECOND)
    term = world.nodes[leader].raft.term
    assert not isinstance(world.call_admin(leader, "member_remove", name="n4"), Code)
    world.run_until(lambda: world.nodes["n4"].exit_error is not None)
    assert get_exit_code(world, "n4") is ExitCode.REMOVED
    world.start("n4")
    world.run_until(lambda: world.nodes["n4"].exit_error is not None)
    assert get_exit_code(world, "n4") is ExitCode.REMOVED
    assert (world.leader(), world.nodes[leader].raft.term) == (leader, term)


@pytest.mark.ci
def test_node_unaware_of_its_removal_does_not_raise_term() -> None:
    world, leader = start_cluster(5)
    removed_node = next(name for name in world.names if name != leader)
    world.peer_filter = lambda _sender, receiver, msg: (
        not (receiver == removed_node and isinstance(msg, Removed | AppendEntries))
    )
    world.call_admin(leader, "member_remove", name=removed_node)
    term = world.nodes[leader].raft.term
    world.run(60 * SECOND)
    assert world.nodes[removed_node].exit_error is None
    assert (world.leader(), world.nodes[leader].raft.term) == (leader, term)


@pytest.mark.parametrize("seed", seeds(4))
def test_leader_that_removes_itself_does_not_count_itself(
    seed: int,
) -> None:
    """Thesis §4.2.2; from etcd-io/raft, confchange_v1_remove_leader_stepdown."""
    world, leader = start_cluster(seed)
    others = [name for name in world.names if name != leader]
    world.partition(others[1])
    request_id = world.submit_admin(leader, "member_remove", name=leader, force=True)
    world.run(SECOND // 2)
    # The new configuration has two voters, and only one of them is reachable.
    assert request_id not in world.admin_responses
    world.heal()
    assert world.wait_for_admin_response(request_id).code == Code.OK
    start_us = world.now_us
    world.run_until(lambda: world.leader() in others)
    assert world.now_us - start_us < SECOND // 2
    world.run_until(lambda: world.nodes[leader].exit_error is not None)
    assert get_exit_code(world, leader) is ExitCode.REMOVED
    world.run_until(lambda: world.is_serving(*others))
    assert world.put(others[0], b"k", b"v").ok
    assert world.voters() == sorted(others)


def test_last_voter_cannot_be_removed() -> None:
    world, leader = start_cluster(1, "n1")
    assert world.call_admin(leader, "member_remove", name="n1", force=True) is Code.QUORUM_AT_RISK
    assert world.put("n1", b"k", b"v").ok


def test_change_that_leaves_no_live_majority_is_rejected_unless_forced() -> None:
    world, leader = start_cluster(3, "n1", "n2", "n3", "n4", "n5")
    others = [name for name in world.names if name != leader]
    world.crash(others[0])
    world.crash(others[1])
    world.run(2 * SECOND)
    request_id = world.submit_admin(leader, "member_remove", name=others[2])
    response = world.wait_for_admin_response(request_id)
    assert response.code == Code.QUORUM_AT_RISK
    assert others[0].encode() in response.result
    assert not isinstance(world.call_admin(leader, "member_remove", name=others[0]), Code)
    assert not isinstance(world.call_admin(leader, "member_remove", name=others[1]), Code)


@pytest.mark.parametrize("seed", seeds(3))
def test_wiped_node_returns_under_its_name_after_it_was_replaced(seed: int) -> None:
    world, leader = start_cluster(seed)
    wiped_node = next(name for name in world.names if name != leader)
    old = world.nodes[wiped_node].disk
    world.wipe(wiped_node)
    world.create_joining_node(wiped_node)
    world.start(wiped_node)
    assert world.request_join(wiped_node, leader) is Code.DISK_ID_MISMATCH
    assert not isinstance(world.call_admin(leader, "member_remove", name=wiped_node), Code)
    world.crash(wiped_node)
    assert not isinstance(world.join(wiped_node, leader), Code)
    world.run_until(lambda: wiped_node in world.voters())
    world.run_until(world.is_serving)
    assert world.put(wiped_node, b"k", b"v").ok
    world.crash(wiped_node)
    new = world.nodes[wiped_node].disk
    world.nodes[wiped_node].disk = old
    world.start(wiped_node)
    world.run_until(lambda: world.nodes[wiped_node].exit_error is not None)
    assert get_exit_code(world, wiped_node) is ExitCode.REMOVED
    world.nodes[wiped_node].disk = new
    world.start(wiped_node)
    world.run_until(world.is_serving)


# -- Concurrent changes ----------------------------------------------------------------------------
def test_second_change_is_rejected_until_first_is_committed() -> None:
    world, leader = start_cluster(4)
    world.peer_filter = lambda _sender, _receiver, msg: not isinstance(msg, AppendEntries)
    first = world.submit_admin(leader, "member_add", name="n4")
    world.run(20 * MS)
    second = world.wait_for_admin_response(world.submit_admin(leader, "member_add", name="n5"))
    assert second.code == Code.CHANGE_PENDING
    assert first not in world.admin_responses
    world.peer_filter = accept_all
    assert world.wait_for_admin_response(first).code == Code.OK
    assert not isinstance(world.call_admin(leader, "member_add", name="n5"), Code)


def test_changes_are_rejected_until_leader_has_committed_entry_of_its_own_term() -> None:
    """Ongaro, raft-dev, 10 July 2015."""
    world, leader = start_cluster(6)
    world.crash(leader)
    world.peer_filter = lambda _sender, _receiver, msg: not isinstance(msg, AppendEntries)
    world.run_until(lambda: world.leader() not in (None, leader))
    new = world.leader()
    assert new is not None
    response = world.wait_for_admin_response(
        world.submit_admin(new, "member_add", name="n4"), 500 * MS
    )
    assert response.code == Code.CHANGE_PENDING
    world.peer_filter = accept_all
    world.run_until(lambda: new is not None and world.is_serving(new))
    assert not isinstance(world.call_admin(new, "member_add", name="n4"), Code)


@pytest.mark.parametrize("seed", seeds(4))
def test_uncommitted_change_is_undone_when_its_entry_is_replaced(seed: int) -> None:
    world, leader = start_cluster(seed)
    others = [name for name in world.names if name != leader]
    world.partition(leader)
    request_id = world.submit_admin(leader, "member_remove", name=others[0])
    world.run(50 * MS)
    assert others[0] not in world.nodes[leader].raft.config.names
    world.run_until(lambda: world.leader() in others)
    new = world.leader()
    assert new is not None
    world.run_until(lambda: world.is_serving(*others))
    assert world.put(new, b"k", b"v").ok
    response = world.wait_for_admin_response(request_id)
    assert (response.code, response.applied) == (Code.TIMEOUT, "unknown")
    world.heal()
    world.run_until(world.is_serving)
    world.run(SECOND)
    assert sorted(world.nodes[leader].raft.config.voters) == ["n1", "n2", "n3"]


# -- Leadership ------------------------------------------------------------------------------------
@pytest.mark.parametrize("seed", seeds(4))
def test_leadership_is_transferred_within_election_timeout(seed: int) -> None:
    world, leader = start_cluster(seed)
    transferee = next(name for name in reversed(world.names) if name != leader)
    start_us = world.now_us
    assert world.call_admin(leader, "leader_transfer", name=transferee) == {"leader": transferee}
    world.run_until(lambda: world.leader() == transferee)
    assert world.now_us - start_us < 100 * MS
    world.run_until(world.is_serving)
    assert world.put(leader, b"k", b"v").ok
    assert world.nodes[leader].actors is not None


def test_transfer_to_unreachable_or_unknown_member_is_rejected() -> None:
    world, leader = start_cluster(2)
    down, up = (name for name in world.names if name != leader)
    world.crash(down)
    world.run(SECOND)
    assert world.call_admin(leader, "leader_transfer", name=down) is Code.BAD_LEADER_TRANSFEREE
    assert world.call_admin(leader, "leader_transfer", name="n9") is Code.MEMBER_NOT_FOUND
    world.peer_filter = lambda _sender, _receiver, msg: not isinstance(msg, TimeoutNow)
    assert world.call_admin(leader, "leader_transfer", name=up) is Code.BAD_LEADER_TRANSFEREE
    assert world.leader() == leader
    assert world.put(leader, b"k", b"v").ok


def test_transfer_during_writes_loses_none() -> None:
    world, leader = start_cluster(7)
    session = world.open_session(leader)
    request_ids = []
    for number in range(1, 41):
        header = session_header(session, sequence=number) | {"ttl_ms": 10_000}
        node = world.names[number % 3]
        request_ids.append(world.submit(node, "put", header, key=b"%d" % number, value=b"v"))
        world.run(5 * MS)
        if number == 20:
            world.submit_admin(leader, "leader_transfer")
    assert all(world.wait_for_outcome(request_id).ok for request_id in request_ids)
    assert world.leader() != leader


@pytest.mark.parametrize("seed", seeds(3))
def test_leader_that_stops_transfers_leadership(seed: int) -> None:
    world, leader = start_cluster(seed)
    others = [name for name in world.names if name != leader]
    world.stop(leader)
    world.run_until(lambda: world.leader() in others, 10 * MS)  # Votes may be on their way.
    world.run_until(lambda: world.is_serving(*others), 300 * MS)


def test_vote_requests_during_transfer_have_transfer_flag() -> None:
    world, leader = start_cluster(8)
    other = next(name for name in world.names if name != leader)
    transfer_flags: list[bool] = []

    def record_flag(_sender: str, _receiver: str, msg: object) -> bool:
        if isinstance(msg, RequestVote):
            transfer_flags.append(msg.transfer)
        return True

    world.peer_filter = record_flag
    world.call_admin(leader, "leader_transfer", name=other)
    world.run_until(lambda: world.leader() == other)
    assert all(transfer_flags)
    assert transfer_flags


# -- Addresses -------------------------------------------------------------------------------------
def test_member_with_new_address_announces_it_to_all() -> None:
    world, leader = start_cluster(9)
    moved_node = next(name for name in world.names if name != leader)
    restart_with_address(world, moved_node, "elsewhere:1")

    def get_known_address(name: str) -> str:
        return world.nodes[name].address_book.lookup(moved_node).peer_address

    def get_listed_addresses() -> list[str]:
        members = world.call_admin(leader, "member_list").members
        return [member.peer_address for member in members if member.name == moved_node]

    world.run_until(lambda: all(get_known_address(name) == "elsewhere:1" for name in world.names))
    world.run_until(lambda: get_listed_addresses() == ["elsewhere:1"])


@pytest.mark.ci
def test_member_logs_why_its_new_address_is_rejected() -> None:
    world, leader = start_cluster(9)
    moved_node = next(name for name in world.names if name != leader)

    def get_lines() -> list[LogLine]:
        lines = world.nodes[moved_node].log_lines
        return [line for line in lines if line.reason == "member_update"]

    rejection = MembershipError(Code.CERTIFICATE_REFUSED, "the certificate is revoked")
    with patch.object(Admin, "_validate_certificate", side_effect=rejection):
        restart_with_address(world, moved_node, "elsewhere:1")
        world.run(12 * SECOND)
    (warning,) = get_lines()
    assert warning.message.endswith("retrying: the certificate is revoked")
    world.run(3 * SECOND)
    assert [line.severity for line in get_lines()] == ["warning", "info"]


def restart_with_address(world: World, name: str, peer: str) -> None:
    """Restart a node so that it advertises the given peer address, reachable or not."""
    node = world.nodes[name]
    members = tuple(
        member._replace(peer_address=peer) if member.name == name else member
        for member in node.spec.peer_list.members
    )
    world.crash(name)
    world.start_node(
        name, node.spec._replace(peer_list=structs.replace(node.spec.peer_list, members=members))
    )


@pytest.mark.parametrize("third_is_up", [False, True])
@pytest.mark.parametrize("seed", seeds(3))
def test_mistyped_address_is_replaced_when_node_advertises_correct_one(
    seed: int, third_is_up: bool
) -> None:
    """With the third node up, the cluster has even committed the wrong address."""
    world, leader = start_cluster(seed)
    third, mistyped = (name for name in world.names if name != leader)
    correct_address = f"{mistyped}:2380"
    world.new_addresses[mistyped] = correct_address
    if not third_is_up:
        world.crash(third)
    restart_with_address(world, mistyped, "mistyped:1")
    world.run(5 * SECOND)
    assert world.nodes[leader].peer_addresses[mistyped] == "mistyped:1"
    restart_with_address(world, mistyped, correct_address)
    world.run_until(lambda: world.is_serving(leader, mistyped), 10 * SECOND)
    assert world.put(leader, b"k", b"v").ok


@pytest.mark.parametrize("seed", seeds(4))
def test_members_reconnect_after_all_addresses_change(seed: int) -> None:
    """There is no leader. The others know n1's new address, and n1 learns theirs on connect."""
    world, _leader = start_cluster(seed)
    for name in world.names:
        world.crash(name)
    # `move` restarts a node at a new address. Keyword arguments tell it the addresses of others.
    world.move("n1")
    n1 = world.new_addresses["n1"]
    world.move("n2", n1=n1)
    world.move("n3", n1=n1)
    world.run_until(lambda: world.nodes["n1"].peer_addresses == world.new_addresses)
    world.run_until(lambda: world.leader() is not None and world.is_serving("n1"))
    assert world.get("n1", b"before").item


@pytest.mark.parametrize("seed", seeds(2))
def test_learner_that_moved_is_detected_although_it_does_not_campaign(seed: int) -> None:
    world, leader = start_cluster(seed)
    world.join("n4", leader, learner=True)
    world.move("n4")
    world.run_until(lambda: world.is_serving("n4"))


def test_member_list_shows_roles_liveness_and_lag() -> None:
    world, leader = start_cluster(10)
    down, up = (name for name in world.names if name != leader)
    world.crash(down)
    world.run(2 * SECOND)
    for n in range(5):
        assert world.put(leader, b"%d" % n, b"v").ok
    world.run(SECOND)
    members = {member.name: member for member in world.call_admin(up, "member_list").members}
    assert [members[name].role for name in (leader, up, down)] == ["leader", "voter", "voter"]
    assert [members[name].alive for name in (leader, up, down)] == [True, True, False]
    assert members[up].lag_entries == 0
    assert members[down].lag_entries >= 5
    assert members[down].last_contact_ms >= 2_000
    assert members[down].lag_ms >= 1_000


def test_learners_get_heartbeats() -> None:
    world, leader = start_cluster(11)
    world.join("n4", leader, learner=True)
    receivers: list[str] = []

    def record_receiver(_sender: str, receiver: str, _msg: object) -> bool:
        receivers.append(receiver)
        return True

    world.peer_filter = record_receiver
    world.run(SECOND // 4)
    assert "n4" in receivers


def test_configuration_survives_restarts() -> None:
    world, leader = start_cluster(12)
    world.join("n4", leader)
    world.run_until(lambda: "n4" in world.voters())
    world.run(SECOND)
    config = world.nodes[leader].raft.config
    for name in world.names:
        world.crash(name)
    world.start()
    world.run_until(world.is_serving)
    for name in world.names:
        assert replace(world.nodes[name].raft.config, index=0) == replace(config, index=0)


@pytest.mark.parametrize(
    "payload",
    [
        b"",
        b"\xc1",
        b"\x01",
        pack_request(AdminRequest("member_remove", {}, "x")),
        pack_request(AdminRequest("member_add", {"name": 5, "learner": 1}, "x")),
        pack_request(AdminRequest("join", {"name": "n4", "disk_id": "5"}, "x")),
        pack_request(AdminRequest("nonsense", {}, "x")),
    ],
)
def test_malformed_admin_request_does_not_crash_node(payload: bytes) -> None:
    world, leader = start_cluster(13)
    other = next(name for name in world.names if name != leader)
    raft = world.nodes[other].raft
    raft.send(raft.peer(leader), AdminCall(FIRST_ADMIN_BATCH, 1_000, 2**62, payload))
    assert world.put(other, b"k", b"v").ok
    world.run(SECOND)
    assert [name for name in world.names if world.nodes[name].exit_error] == []


def test_repeated_removal_is_pending_until_first_commits() -> None:
    """Reporting "no such member" could make an operator wipe a disk that is still needed."""
    world = World(1)
    leader = world.serve()
    name = next(name for name in world.names if name != leader)
    world.partition(leader)
    world.submit_admin(leader, "member_remove", name=name, force=True)
    retry = world.wait_for_admin_response(world.submit_admin(leader, "member_remove", name=name))
    assert retry.code == Code.CHANGE_PENDING
