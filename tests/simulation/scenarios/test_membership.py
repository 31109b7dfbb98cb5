"""Membership changes: one at a time, without harm to the other members."""

from dataclasses import replace
from typing import Any

import pytest
from msgspec import structs

from dkv.cluster.admin_requests import AdminRequest, pack_request
from dkv.errors import Code, EvictedError, ExitCode
from dkv.limits import MS, SECOND
from dkv.messages.messages import (
    AdminCall,
    AppendAccepted,
    AppendEntries,
    Heartbeat,
    MemberAddress,
    Removed,
    RequestVote,
    TimeoutNow,
)
from tests.simulation.scenarios.helpers import get_exit_code
from tests.support.seeds import seeds
from tests.support.simulator.admin import FIRST_ADMIN_BATCH
from tests.support.simulator.world import World, accept_all


def served(seed: int, *names: str) -> tuple[World, str]:
    world = World(seed, names or ("n1", "n2", "n3"))
    leader = world.serve()
    assert world.put(leader, b"before", b"1").ok
    return world, leader


def role_of(world: World, node: str, name: str) -> str:
    members = world.call_admin(node, "member_list")["members"]
    return next((m["role"] for m in members if m["name"] == name), "none")


# == adding members ==============================================================================
@pytest.mark.parametrize("seed", seeds(4))
def test_an_invited_node_joins_as_a_learner_and_votes_when_it_is_up_to_date(seed: int) -> None:
    world, leader = served(seed)
    follower = next(n for n in world.names if n != leader)
    assert world.call_admin(follower, "member_add", name="n4")["members"][-1]["role"] == "invited"
    world.create_joining_node("n4")
    world.start("n4")
    world.run(2 * SECOND)
    assert world.voters() == ["n1", "n2", "n3"]
    assert world.leader() == leader
    assert world.request_join("n4", follower)["members"][-1]["role"] == "learner"
    world.run_until(lambda: "n4" in world.voters())
    world.run_until(world.is_serving)
    assert world.put("n4", b"k", b"v").ok
    assert world.get("n4", b"before", serializable=True).item


def test_a_permanent_learner_never_votes() -> None:
    world, leader = served(1)
    world.join("n4", leader, learner=True)
    world.run(2 * SECOND)
    assert role_of(world, leader, "n4") == "learner"
    others = [n for n in ("n1", "n2", "n3") if n != leader]
    for name in others:
        world.crash(name)
    reply = world.call(leader, "put", {"ttl_ms": 500}, key=b"k", value=b"v")
    assert not reply.ok
    world.run(3 * SECOND)
    assert world.leader() is None
    world.start(*others)
    world.run_until(world.is_serving)
    assert not world.nodes["n4"].is_leader


def test_an_uninvited_node_or_another_disk_is_refused_with_the_command_to_type() -> None:
    world, leader = served(2)
    world.create_joining_node("n4")
    world.start("n4")
    assert world.request_join("n4", leader) is Code.NOT_INVITED
    follower = next(n for n in world.names if n != leader)
    told = world.wait_for_admin_response(
        world.submit_admin(leader, "join", name=follower, **where(follower, disk=99))
    )
    assert told.code == Code.ANOTHER_DISK
    assert f"dkvctl member replace {follower}`".encode() in told.result


def where(name: str, **more: Any) -> dict[str, Any]:
    return {"peer_address": f"{name}:2380", "client_address": f"{name}:3000", **more}


@pytest.mark.parametrize("seed", seeds(3))
def test_a_learner_that_does_not_know_of_its_promotion_votes_when_asked(seed: int) -> None:
    """From etcd-io/raft, campaign_learner_must_vote."""
    world, leader = served(seed)
    world.join("n4", leader, learner=True)
    world.run(SECOND)
    world.peer_filter = lambda _a, b, x: b != "n4" or not isinstance(x, AppendEntries)
    assert not isinstance(world.call_admin(leader, "member_promote", name="n4"), Code)
    other = next(n for n in ("n1", "n2", "n3") if n != leader)
    world.crash(leader)
    world.crash(other)
    left = next(n for n in ("n1", "n2", "n3") if world.nodes[n].actors is not None)
    assert world.nodes["n4"].raft.config.voters == ("n1", "n2", "n3")
    world.start(other)
    world.partition(other)  # it votes for nobody, so three of four need n4's vote
    world.run(3 * SECOND)
    world.heal()
    world.peer_filter = accept_all
    world.run_until(lambda: world.leader() in (left, other, "n4"))
    world.run_until(lambda: "n4" in world.nodes[world.leader() or left].raft.config.voters)


# == a lost disk =================================================================================
def lose(world: World, name: str) -> None:
    world.crash(name)
    world.wipe(name)
    world.create_joining_node(name)


@pytest.mark.parametrize("seed", seeds(6))
def test_another_disk_takes_the_place_of_a_lost_one(seed: int) -> None:
    """Depending on the seed, the leader has noticed the loss or not yet."""
    world, leader = served(seed)
    lost = [n for n in world.names if n != leader][seed % 2]
    lose(world, lost)
    world.run((seed % 3) * SECOND)
    assert "voter" in [m["role"] for m in replaced(world, leader, lost) if m["name"] == lost]
    world.start_node(lost)
    (seat,) = [m for m in world.request_join(lost, leader)["members"] if m["name"] == lost]
    assert (seat["role"], seat["promote"]) == ("learner", True)
    world.run_until(lambda: lost in world.voters())
    world.run_until(world.is_serving)
    assert world.get(lost, b"before").item


def test_a_new_disk_need_not_hold_what_the_lost_one_held() -> None:
    """This leader has never heard from the lost disk, but remembers what it had."""
    world, leader = served(8)
    for number in range(20):
        assert world.put(leader, b"%d" % number, b"v").ok
    world.run(SECOND)
    lost, transferee = (n for n in world.names if n != leader)
    lose(world, lost)
    assert not isinstance(world.call_admin(leader, "leader_transfer", name=transferee), Code)
    world.run_until(lambda: world.leader() == transferee)
    replaced(world, transferee, lost)
    world.start_node(lost)
    world.request_join(lost, transferee)
    world.run_until(lambda: lost in world.voters())
    world.run(SECOND)
    assert world.nodes[lost].exit_error is None


def replaced(world: World, asked: str, name: str) -> Any:
    return world.call_admin(asked, "member_replace", name=name)["members"]


@pytest.mark.parametrize("is_down", [False, True])
def test_a_disk_that_is_replaced_by_mistake_stays_a_member(is_down: bool) -> None:
    """An operator types the command again after the new disk has joined. The node may be down for
    a moment just then."""
    world, leader = served(3)
    name = next(n for n in world.names if n != leader)
    disk = world.nodes[name].raft.disk_id
    if is_down:
        world.crash(name)
        world.run(3 * SECOND)
    replaced(world, leader, name)
    if is_down:
        world.restart(name)
    world.run_until(lambda: not world.nodes[leader].raft.config.record(name).is_replaceable)
    world.run(SECOND)
    assert world.voters() == ["n1", "n2", "n3"]
    assert world.nodes[leader].raft.config.get_disk_id(name) == disk
    told = world.wait_for_admin_response(
        world.submit_admin(leader, "join", name=name, **where(name, disk=99))
    )
    assert told.code == Code.ANOTHER_DISK, "its place is taken again"


def test_no_other_disk_takes_the_place_of_a_working_one() -> None:
    """The disk is slow: the leader hears from the node, but has no acknowledgement yet."""
    world, leader = served(5)
    name = next(n for n in world.names if n != leader)
    world.peer_filter = lambda sender, _to, x: (
        not (sender == name and isinstance(x, AppendAccepted))
    )
    replaced(world, leader, name)
    world.run(SECOND)
    assert world.nodes[leader].raft.config.record(name).is_replaceable
    told = world.wait_for_admin_response(
        world.submit_admin(leader, "join", name=name, **where(name, disk=99))
    )
    assert told.code == Code.CHANGE_PENDING
    assert b"is still at work" in told.result


def test_only_a_members_disk_can_be_replaced() -> None:
    world, leader = served(5)
    assert world.call_admin(leader, "member_replace", name="n4") is Code.NO_SUCH_MEMBER


def test_a_learner_that_lost_its_disk_joins_with_another() -> None:
    world, leader = served(6)
    world.join("n4", leader, learner=True)
    lose(world, "n4")
    world.start_node("n4")
    assert role_of(world, leader, "n4") == "learner"
    (seat,) = [m for m in world.request_join("n4", leader)["members"] if m["name"] == "n4"]
    assert (seat["role"], seat["disk"]) == ("learner", world.nodes["n4"].disk.hard_state.disk_id)


# == removing members ============================================================================
@pytest.mark.parametrize("seed", seeds(4))
def test_a_removed_follower_ends_without_disturbing_the_others(seed: int) -> None:
    world, leader = served(seed)
    gone = next(n for n in world.names if n != leader)
    term = world.nodes[leader].raft.term
    assert gone not in [
        m["name"] for m in world.call_admin(leader, "member_remove", name=gone)["members"]
    ]
    world.run_until(lambda: world.nodes[gone].exit_error is not None)
    assert get_exit_code(world, gone) is ExitCode.REMOVED
    assert f"{gone} was removed" in str(world.nodes[gone].exit_error)
    for _ in range(2):
        world.start(gone)
        world.run_until(lambda: world.nodes[gone].exit_error is not None)
        assert get_exit_code(world, gone) is ExitCode.REMOVED
    world.run(5 * SECOND)
    assert (world.leader(), world.nodes[leader].raft.term) == (leader, term)
    assert world.put(leader, b"k", b"v").ok


@pytest.mark.parametrize("seed", seeds(3))
def test_an_old_disk_whose_name_is_invited_again_is_disowned_by_a_majority_only(seed: int) -> None:
    world, leader = served(seed, "n1", "n2", "n3", "n4", "n5")
    gone = next(n for n in world.names if n != leader)
    world.crash(gone)
    world.call_admin(leader, "member_remove", name=gone)
    world.call_admin(leader, "member_add", name=gone)
    world.run(5 * SECOND)
    world.held_frames.clear()
    heard = [n for n in world.names if n != gone][:2]  # half of the others
    world.peer_filter = lambda a, b, x: b != gone or (a in heard and isinstance(x, Removed))
    world.start(gone)
    world.run(10 * SECOND)
    assert get_exit_code(world, gone) is None
    world.peer_filter = lambda _a, b, x: b != gone or isinstance(x, Removed)
    world.run_until(lambda: world.nodes[gone].exit_error is not None)
    assert isinstance(world.nodes[gone].exit_error, EvictedError)


@pytest.mark.parametrize("seed", seeds(3))
def test_late_news_of_a_removal_does_not_end_the_next_node_of_that_name(seed: int) -> None:
    """The letters waited in the members' sockets while nobody listened (seed 22,243)."""
    world, leader = served(seed)
    gone = next(n for n in world.names if n != leader)
    world.crash(gone)
    world.call_admin(leader, "member_remove", name=gone)
    world.peer_filter = lambda _sender, _receiver, msg: not isinstance(msg, Removed)
    world.start(gone)
    world.run_until(lambda: len({sender for sender, *_ in world.held_frames}) == 2)
    world.crash(gone)
    world.wipe(gone)
    world.call_admin(leader, "member_add", name=gone)
    world.create_joining_node(gone)
    world.start(gone)
    for late in world.held_frames:
        world.receive(*late)
    world.run(100 * MS)
    assert get_exit_code(world, gone) is None
    world.request_join(gone, leader)
    world.run_until(lambda: world.is_serving(gone))


@pytest.mark.parametrize("seed", seeds(4))
def test_a_removed_learner_ends(seed: int) -> None:
    """It never campaigns, so it cannot learn of its removal from an answer to that."""
    world, leader = served(seed)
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


def test_a_removed_node_that_hears_nothing_raises_no_term() -> None:
    world, leader = served(5)
    gone = next(n for n in world.names if n != leader)
    world.peer_filter = lambda _a, b, x: not (b == gone and isinstance(x, Removed | AppendEntries))
    world.call_admin(leader, "member_remove", name=gone)
    term = world.nodes[leader].raft.term
    world.run(60 * SECOND)
    assert world.nodes[gone].exit_error is None
    assert (world.leader(), world.nodes[leader].raft.term) == (leader, term)


@pytest.mark.parametrize("seed", seeds(4))
def test_a_leader_that_removes_itself_does_not_count_itself(
    seed: int,
) -> None:
    """Thesis §4.2.2; from etcd-io/raft, confchange_v1_remove_leader_stepdown."""
    world, leader = served(seed)
    others = [n for n in world.names if n != leader]
    world.partition(others[1])
    number = world.submit_admin(leader, "member_remove", name=leader, force=True)
    world.run(SECOND // 2)
    blocked = number not in world.admin_responses  # one of the two others is no majority of them
    assert blocked
    world.heal()
    assert world.wait_for_admin_response(number).code == Code.OK
    began = world.now_us
    world.run_until(lambda: world.leader() in others)
    assert world.now_us - began < SECOND // 2
    world.run_until(lambda: world.nodes[leader].exit_error is not None)
    assert get_exit_code(world, leader) is ExitCode.REMOVED
    world.run_until(lambda: world.is_serving(*others))
    assert world.put(others[0], b"k", b"v").ok
    assert world.voters() == sorted(others)


def test_the_last_voter_cannot_be_removed() -> None:
    world, leader = served(1, "n1")
    assert world.call_admin(leader, "member_remove", name="n1", force=True) is Code.QUORUM_AT_RISK
    assert world.put("n1", b"k", b"v").ok


def test_a_change_that_leaves_no_live_majority_is_refused_unless_forced() -> None:
    world, leader = served(3, "n1", "n2", "n3", "n4", "n5")
    others = [n for n in world.names if n != leader]
    world.crash(others[0])
    world.crash(others[1])
    world.run(2 * SECOND)
    number = world.submit_admin(leader, "member_remove", name=others[2])
    told = world.wait_for_admin_response(number)
    assert told.code == Code.QUORUM_AT_RISK
    assert others[0].encode() in told.result
    assert not isinstance(world.call_admin(leader, "member_remove", name=others[0]), Code)
    assert not isinstance(world.call_admin(leader, "member_remove", name=others[1]), Code)


@pytest.mark.parametrize("seed", seeds(3))
def test_a_wiped_node_returns_under_its_name_after_it_was_replaced(seed: int) -> None:
    world, leader = served(seed)
    lost = next(n for n in world.names if n != leader)
    old = world.nodes[lost].disk
    world.wipe(lost)
    world.create_joining_node(lost)
    world.start(lost)
    assert world.request_join(lost, leader) is Code.ANOTHER_DISK
    assert not isinstance(world.call_admin(leader, "member_remove", name=lost), Code)
    world.crash(lost)
    assert not isinstance(world.join(lost, leader), Code)
    world.run_until(lambda: lost in world.voters())
    world.run_until(world.is_serving)
    assert world.put(lost, b"k", b"v").ok
    world.crash(lost)
    new = world.nodes[lost].disk
    world.nodes[lost].disk = old
    world.start(lost)
    world.run_until(lambda: world.nodes[lost].exit_error is not None)
    assert get_exit_code(world, lost) is ExitCode.REMOVED
    world.nodes[lost].disk = new
    world.start(lost)
    world.run_until(world.is_serving)


# == one at a time ===============================================================================
def test_a_second_change_is_refused_until_the_first_is_committed() -> None:
    world, leader = served(4)
    world.peer_filter = lambda _a, _b, x: not isinstance(x, AppendEntries)
    first = world.submit_admin(leader, "member_add", name="n4")
    world.run(20 * MS)
    second = world.wait_for_admin_response(world.submit_admin(leader, "member_add", name="n5"))
    assert second.code == Code.CHANGE_PENDING
    assert first not in world.admin_responses
    world.peer_filter = accept_all
    assert world.wait_for_admin_response(first).code == Code.OK
    assert not isinstance(world.call_admin(leader, "member_add", name="n5"), Code)


def test_changes_are_refused_until_the_leader_has_committed_an_entry_of_its_own_term() -> None:
    """Ongaro, raft-dev, 10 July 2015."""
    world, leader = served(6)
    world.crash(leader)
    world.peer_filter = lambda _a, _b, x: not isinstance(x, AppendEntries)
    world.run_until(lambda: world.leader() not in (None, leader))
    new = world.leader()
    assert new is not None
    told = world.wait_for_admin_response(world.submit_admin(new, "member_add", name="n4"), 500 * MS)
    assert told.code == Code.CHANGE_PENDING
    world.peer_filter = accept_all
    world.run_until(lambda: new is not None and world.is_serving(new))
    assert not isinstance(world.call_admin(new, "member_add", name="n4"), Code)


@pytest.mark.parametrize("seed", seeds(4))
def test_an_uncommitted_change_is_undone_when_its_entry_is_replaced(seed: int) -> None:
    world, leader = served(seed)
    others = [n for n in world.names if n != leader]
    world.partition(leader)
    number = world.submit_admin(leader, "member_remove", name=others[0])
    world.run(50 * MS)
    assert others[0] not in world.nodes[leader].raft.config.names
    world.run_until(lambda: world.leader() in others)
    new = world.leader()
    assert new is not None
    world.run_until(lambda: world.is_serving(*others))
    assert world.put(new, b"k", b"v").ok
    told = world.wait_for_admin_response(number)
    assert (told.code, told.applied) == (Code.TIMEOUT, "unknown")
    world.heal()
    world.run_until(world.is_serving)
    world.run(SECOND)
    assert sorted(world.nodes[leader].raft.config.voters) == ["n1", "n2", "n3"]


# == leadership ==================================================================================
@pytest.mark.parametrize("seed", seeds(4))
def test_leadership_is_transferred_within_an_election_timeout(seed: int) -> None:
    world, leader = served(seed)
    transferee = next(n for n in reversed(world.names) if n != leader)
    began = world.now_us
    assert world.call_admin(leader, "leader_transfer", name=transferee) == {"leader": transferee}
    world.run_until(lambda: world.leader() == transferee)
    assert world.now_us - began < 100 * MS
    world.run_until(world.is_serving)
    assert world.put(leader, b"k", b"v").ok
    assert world.nodes[leader].actors is not None


def test_a_transfer_to_an_unreachable_or_unknown_member_is_refused() -> None:
    world, leader = served(2)
    down, up = (n for n in world.names if n != leader)
    world.crash(down)
    world.run(SECOND)
    assert world.call_admin(leader, "leader_transfer", name=down) is Code.SUCCESSOR_UNFIT
    assert world.call_admin(leader, "leader_transfer", name="n9") is Code.NO_SUCH_MEMBER
    world.peer_filter = lambda _a, _b, x: not isinstance(x, TimeoutNow)
    assert world.call_admin(leader, "leader_transfer", name=up) is Code.SUCCESSOR_UNFIT
    assert world.leader() == leader
    assert world.put(leader, b"k", b"v").ok


def test_a_transfer_during_writes_loses_none() -> None:
    world, leader = served(7)
    session = world.open_session(leader)
    asked = []
    for number in range(1, 41):
        header = {"session": session, "first": number, "lowest": 1, "ttl_ms": 10_000}
        node = world.names[number % 3]
        asked.append(world.submit(node, "put", header, key=b"%d" % number, value=b"v"))
        world.run(5 * MS)
        if number == 20:
            world.submit_admin(leader, "leader_transfer")
    assert all(world.wait_for_outcome(request).ok for request in asked)
    assert world.leader() != leader


@pytest.mark.parametrize("seed", seeds(3))
def test_a_leader_that_stops_transfers_leadership(seed: int) -> None:
    world, leader = served(seed)
    others = [n for n in world.names if n != leader]
    world.stop(leader)
    world.run_until(lambda: world.leader() in others, 10 * MS)  # votes may be on their way
    world.run_until(lambda: world.is_serving(*others), 300 * MS)


def test_a_vote_request_during_a_transfer_says_so() -> None:
    world, leader = served(8)
    other = next(n for n in world.names if n != leader)
    heard: list[bool] = []

    def note(_a: str, _b: str, x: object) -> bool:
        if isinstance(x, RequestVote):
            heard.append(x.transfer)
        return True

    world.peer_filter = note
    world.call_admin(leader, "leader_transfer", name=other)
    world.run_until(lambda: world.leader() == other)
    assert all(heard)
    assert heard


# == addresses ===================================================================================
def test_a_member_with_a_new_address_announces_it_to_all() -> None:
    world, leader = served(9)
    moved = next(n for n in world.names if n != leader)
    plan = world.nodes[moved].plan
    peer_list = tuple(
        MemberAddress(n, "elsewhere:1" if n == moved else p, k, c)
        for n, p, k, c in plan.peer_list.members
    )
    world.crash(moved)
    world.start_node(
        moved, plan._replace(peer_list=structs.replace(plan.peer_list, members=peer_list))
    )

    def known(name: str) -> str:
        return world.nodes[name].address_book.lookup(moved)[1]

    def listed() -> list[str]:
        found = world.call_admin(leader, "member_list")["members"]
        return [m["peer_address"] for m in found if m["name"] == moved]

    world.run_until(lambda: all(known(n) == "elsewhere:1" for n in world.names))
    world.run_until(lambda: listed() == ["elsewhere:1"])


def start_elsewhere(world: World, name: str, peer: str) -> None:
    """Start it with this as its own address, whether it can be reached there or not."""
    node = world.nodes[name]
    members = tuple(
        MemberAddress(n, peer if n == name else p, k, c)
        for n, p, k, c in node.plan.peer_list.members
    )
    world.crash(name)
    world.start_node(
        name, node.plan._replace(peer_list=structs.replace(node.plan.peer_list, members=members))
    )


@pytest.mark.parametrize("third_is_up", [False, True])
@pytest.mark.parametrize("seed", seeds(3))
def test_a_mistyped_address_is_forgotten_once_the_node_states_the_right_one(
    seed: int, third_is_up: bool
) -> None:
    """Also when the cluster has agreed on the wrong one meanwhile: two others are enough for it."""
    world, leader = served(seed)
    third, mistyped = (n for n in world.names if n != leader)
    right = world.new_addresses[mistyped] = f"{mistyped}:2380"
    if not third_is_up:
        world.crash(third)
    start_elsewhere(world, mistyped, "mistyped:1")
    world.run(5 * SECOND)
    assert world.nodes[leader].peer_addresses[mistyped] == "mistyped:1"
    start_elsewhere(world, mistyped, right)
    world.run_until(lambda: world.is_serving(leader, mistyped), 10 * SECOND)
    assert world.put(leader, b"k", b"v").ok


@pytest.mark.parametrize("seed", seeds(4))
def test_members_that_all_moved_at_once_find_each_other_through_one_of_them(seed: int) -> None:
    """n1 knows no current address, but the others know n1's, so n1 learns theirs when they connect.
    There is no leader that could tell them."""
    world, _leader = served(seed)
    for name in world.names:
        world.crash(name)
    world.move("n1")
    n1 = world.new_addresses["n1"]
    world.move("n2", n1=n1)
    world.move("n3", n1=n1)
    world.run_until(lambda: world.nodes["n1"].peer_addresses == world.new_addresses)
    world.run_until(lambda: world.leader() is not None and world.is_serving("n1"))
    assert world.get("n1", b"before").item


@pytest.mark.parametrize("seed", seeds(2))
def test_a_learner_that_moved_is_found_although_it_does_not_campaign(seed: int) -> None:
    world, leader = served(seed)
    world.join("n4", leader, learner=True)
    world.move("n4")
    world.run_until(lambda: world.is_serving("n4"))


def test_member_list_shows_roles_liveness_and_lag() -> None:
    world, leader = served(10)
    down, up = (n for n in world.names if n != leader)
    world.crash(down)
    world.run(2 * SECOND)
    for n in range(5):
        assert world.put(leader, b"%d" % n, b"v").ok
    world.run(SECOND)
    found = {m["name"]: m for m in world.call_admin(up, "member_list")["members"]}
    assert [found[n]["role"] for n in (leader, up, down)] == ["leader", "voter", "voter"]
    assert [found[n]["alive"] for n in (leader, up, down)] == [True, True, False]
    assert found[up]["lag_entries"] == 0
    assert found[down]["lag_entries"] >= 5
    assert found[down]["heard_ms"] >= 2_000
    assert found[down]["lag_ms"] >= 1_000


def test_learners_get_heartbeats() -> None:
    world, leader = served(11)
    world.join("n4", leader, learner=True)
    heard: list[str] = []
    world.peer_filter = lambda _a, b, x: heard.append(b) is None or not isinstance(x, Heartbeat)
    world.run(SECOND // 4)
    assert "n4" in heard


def test_the_configuration_survives_restarts() -> None:
    world, leader = served(12)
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
    "junk",
    [
        b"",
        b"\xc1",
        b"\x01",
        pack_request(AdminRequest("member_remove", {}, "x")),
        pack_request(AdminRequest("member_add", {"name": 5, "learner": 1}, "x")),
        pack_request(AdminRequest("join", {"name": "n4", "disk": "5"}, "x")),
        pack_request(AdminRequest("nonsense", {}, "x")),
    ],
)
def test_an_unreadable_admin_request_ends_no_node(junk: bytes) -> None:
    world, leader = served(13)
    other = next(n for n in world.names if n != leader)
    raft = world.nodes[other].raft
    raft.send(raft.peer(leader), AdminCall(FIRST_ADMIN_BATCH, 1_000, 2**62, junk))
    assert world.put(other, b"k", b"v").ok
    world.run(SECOND)
    assert [n for n in world.names if world.nodes[n].exit_error] == []


def test_a_member_is_not_called_gone_before_its_removal_is_committed() -> None:
    """An operator who repeats the command would believe it, and wipe a disk that still counts."""
    world = World(1)
    leader = world.serve()
    name = next(name for name in world.names if name != leader)
    world.partition(leader)
    world.submit_admin(leader, "member_remove", name=name, force=True)
    again = world.wait_for_admin_response(world.submit_admin(leader, "member_remove", name=name))
    assert again.code == Code.CHANGE_PENDING
