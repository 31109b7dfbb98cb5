"""Letters count only from members. Other members say who is one, and one member alone ends
nobody."""

from typing import Any

import pytest
from msgspec.structs import replace

from dkv.cluster.admin_requests import AdminRequest, pack_request
from dkv.errors import Code, ExitCode
from dkv.limits import MS, SECOND
from dkv.messages.address import Local, Peer
from dkv.messages.codec import decode_frame, encode_frame
from dkv.messages.messages import (
    AdminCall,
    AppendAccepted,
    AppendEntries,
    DiskMember,
    DiskReplaced,
    FromPeer,
    Heartbeat,
    Hello,
    MemberAddress,
    PeerList,
    ReadIndex,
    Removed,
)
from dkv.raft.configuration import MemberRecord
from dkv.release import CURRENT_RELEASE
from tests.simulation.scenarios.helpers import get_exit_code, replace_disk
from tests.support.seeds import seeds
from tests.support.simulator.admin import fake_certificate, fake_key
from tests.support.simulator.forgery import send_forged_messages
from tests.support.simulator.world import World, accept_all


def lies_change_nothing(world: World, *names: str, keys: tuple[MemberRecord, ...] = ()) -> None:
    """Check that whatever a thief sends, these nodes keep their leader and what clients wrote.
    `keys`: the keys that it has besides those of former members."""
    leader = world.leader()
    terms = {name: world.nodes[name].raft.term for name in names}
    for _ in range(5):
        assert send_forged_messages(world, world.rng, *keys)
        world.run(300 * MS)
    assert world.leader() == leader
    assert {name: world.nodes[name].raft.term for name in names} == terms
    assert not world.get(names[0], b"forged").item
    assert world.put(names[0], b"k", b"v").ok


# -- former members ------------------------------------------------------------------------------
@pytest.mark.parametrize("seed", seeds(3))
def test_a_thief_with_the_key_of_a_removed_member_changes_nothing(seed: int) -> None:
    world = World(seed)
    leader = world.serve()
    assert not isinstance(world.join("n4", leader), Code)
    world.run_until(lambda: "n4" in world.voters())
    assert not isinstance(world.call_admin(leader, "member_remove", name="n4"), Code)
    world.run_until(lambda: world.nodes["n4"].exit_error is not None)
    world.run(SECOND)
    lies_change_nothing(world, "n1", "n2", "n3")
    for name in ("n1", "n2", "n3"):  # nor after a restart, though its certificate is still stored
        world.restart(name)
    world.run_until(lambda: world.is_serving("n1", "n2", "n3"))
    lies_change_nothing(world, "n1", "n2", "n3")


@pytest.mark.parametrize("certificate", [0, 1])
@pytest.mark.parametrize("seed", seeds(3))
def test_a_thief_with_the_key_of_a_replaced_node_changes_nothing(
    seed: int, certificate: int
) -> None:
    """The name is a member's again, with the same certificate or another one."""
    world = World(seed)
    leader = world.serve()
    lost = next(n for n in world.names if n != leader)
    replace_disk(world, leader, lost, certificate)
    lies_change_nothing(world, "n1", "n2", "n3")


@pytest.mark.parametrize("seed", seeds(3))
def test_a_leader_being_removed_ignores_a_thief_with_a_replaced_nodes_key(seed: int) -> None:
    """By its newest configuration it is no member, but it is no newcomer either, which would not
    know the others' disks yet. (Such a thief once deposed it, and wrote into the log.)"""
    world = World(seed)
    leader = world.serve()
    lost = next(n for n in world.names if n != leader)
    replace_disk(world, leader, lost)
    world.peer_filter = lambda _a, b, x: b != leader or not isinstance(x, AppendAccepted)
    raft = world.nodes[leader].raft
    removal = world.submit_admin(leader, "member_remove", name=leader)
    world.run_until(lambda: raft.config.record(leader) is None)
    term = raft.term
    assert send_forged_messages(world, world.rng)
    world.run(300 * MS)
    assert (world.leader(), raft.term) == (leader, term)
    world.peer_filter = accept_all
    world.heal()
    assert world.wait_for_admin_response(removal).code == Code.OK
    world.run_until(lambda: world.nodes[leader].exit_error is not None)
    assert get_exit_code(world, leader) is ExitCode.REMOVED


def test_thieves_with_the_keys_of_two_replaced_nodes_change_nothing() -> None:
    """Both were replaced at once, and joined with new disks but their old certificates."""
    world = World(seed=9, names=[f"n{i}" for i in range(1, 6)])
    leader = world.serve()
    lost = [n for n in world.names if n != leader][:2]
    for name in lost:
        world.wipe(name)
    for name in lost:
        assert not isinstance(world.call_admin(leader, "member_replace", name=name), Code)
        world.create_joining_node(name)
        world.start(name)
    world.run(3 * SECOND)
    for name in lost:
        assert not isinstance(world.request_join(name, leader), Code)
    world.run_until(lambda: world.voters() == sorted(world.names))
    world.run(SECOND)
    assert {seat.name for seat in world.nodes[leader].raft.config.removed} == set(lost)
    lies_change_nothing(world, *world.names)


# -- replaced keys -------------------------------------------------------------------------------
THIEFS = {"level": CURRENT_RELEASE.level, "peer_address": "thief:1", "client_address": "thief:2"}


def renew_key(world: World, leader: str, name: str) -> None:
    """Its files were replaced, and it was told to read them again, as were the others."""
    for node in world.nodes.values():
        members = tuple(
            MemberAddress(n, p, fake_key(n, 1) if n == name else k, c)
            for n, p, k, c in node.plan.peer_list.members
        )
        texts = {**dict(node.plan.peer_list.certificates), name: fake_certificate(name, 1)}
        peer_list = PeerList(members, certificates=tuple(texts.items()))
        node.plan = node.plan._replace(peer_list=peer_list)
        world.deliver(node.name, Local.CONSENSUS, peer_list)
    world.run_until(lambda: record_of(world, leader, name).key == fake_key(name, 1))


def record_of(world: World, by: str, name: str) -> MemberRecord:
    record = world.nodes[by].raft.config.record(name)
    assert record is not None
    return record


@pytest.mark.parametrize("disk_is_lost", [False, True])
@pytest.mark.parametrize("seed", seeds(3))
def test_a_key_that_was_replaced_takes_no_members_place(seed: int, disk_is_lost: bool) -> None:
    """The thief has the old key with its certificate, and the id of the disk, which any client may
    read. The key was replaced in a running node, or together with the disk."""
    world = World(seed)
    leader = world.serve()
    name = next(n for n in world.names if n != leader)
    if disk_is_lost:
        replace_disk(world, leader, name, certificate=1)
    else:
        renew_key(world, leader, name)
    before = record_of(world, leader, name)
    assert before.certificate == fake_certificate(name, 1)
    disk = world.nodes[name].raft.disk_id
    for op, fields in (
        ("join", {"disk": disk, **THIEFS}),
        ("join", {"disk": 4711, **THIEFS}),
        ("member_update", {"certificate": b"old"}),
    ):
        refused = world.call_admin(leader, op, certificate_number=0, name=name, **fields)
        assert refused is Code.CERTIFICATE_REFUSED
    assert record_of(world, leader, name) == before
    assert world.is_serving()


def test_a_key_that_was_replaced_is_not_taken_from_an_old_certificate_in_a_folder() -> None:
    """n3 is started with the files of before. Its log knows that the key was replaced."""
    world = World(seed=3)
    leader = world.serve()
    name, other = (n for n in world.names if n != leader)
    old = world.nodes[other].plan
    renew_key(world, leader, name)
    world.run_until(lambda: record_of(world, other, name).key == fake_key(name, 1))
    world.run(SECOND)
    world.crash(other)
    world.start_node(other, old)
    assert world.nodes[other].address_book.lookup_key(name) == fake_key(name, 1)
    world.run_until(world.is_serving)


def test_an_older_certificate_of_the_same_key_states_an_address_and_stays_the_older() -> None:
    """It was renewed, and somebody put the file of before back: that is no other key."""
    world = World(seed=4)
    leader = world.serve()
    name = next(n for n in world.names if n != leader)
    before = record_of(world, leader, name)
    older = fake_certificate(name, -1)
    fields = {"name": name, "disk": before.disk_id, **THIEFS}
    question = pack_request(AdminRequest("join", fields, name, before.key, older))
    world.deliver(leader, Local.CONSENSUS, AdminCall(1, 5_000, 0, question))
    world.run_until(lambda: record_of(world, leader, name).peer_address == "thief:1")
    assert record_of(world, leader, name).certificate == before.certificate


# -- members that a node does not know yet -------------------------------------------------------
@pytest.mark.parametrize("seed", seeds(4))
def test_a_returning_node_follows_a_leader_that_joined_meanwhile(seed: int) -> None:
    world = World(seed)
    leader = world.serve()
    away = next(n for n in world.names if n != leader)
    world.crash(away)
    assert not isinstance(world.join("n4", leader), Code)
    world.run_until(lambda: "n4" in world.voters())
    assert world.call_admin(leader, "leader_transfer", name="n4") == {"leader": "n4"}
    world.run_until(lambda: world.is_serving("n4"))
    assert world.put("n4", b"k", b"v").ok
    term = world.nodes["n4"].raft.term
    world.start(away)
    world.run_until(lambda: world.is_serving(away), 3 * SECOND)
    assert world.get(away, b"k").item
    assert world.nodes["n4"].raft.term == term  # no election was needed


def introduction(world: World, by: str, to: str, *members: DiskMember) -> FromPeer:
    """Return a letter of a thief that has the key of `by`, and knows what that node knows now."""
    stolen = world.nodes[by]
    envelope = stolen.actors.consensus._peer_filter.make_envelope(Peer(to, 0, 0))  # type: ignore[union-attr]
    return FromPeer(stolen.key, encode_frame(envelope, [Hello(2**40, members)]))


def introduce(world: World, to: str, frame: FromPeer) -> None:
    """Deliver it. Raft cannot defend against a thief with a member's key: the node accepts it."""
    node = world.nodes[to]
    world.deliver(to, Local.CONSENSUS, frame)
    world.run_until(lambda: bool(node.address_book.introductions))


def test_members_introduced_by_a_thief_are_forgotten_with_it() -> None:
    """After the member whose key the thief has was removed, nothing of it may be left."""
    world = World(seed=6)
    leader = world.serve()
    victim = next(n for n in world.names if n != leader)
    for name in world.names:
        if name != victim:
            friend = (7, ("n0", "n0:2380", fake_key("n0"), ""))
            introduce(world, name, introduction(world, victim, name, friend))
    assert not isinstance(world.call_admin(leader, "member_remove", name=victim), Code)
    world.run(SECOND)
    lies_change_nothing(world, *[n for n in world.names if n != victim])


def test_members_introduced_by_a_thiefs_friend_are_forgotten_with_the_thief() -> None:
    """The friend counts as a member only because of the thief."""
    world = World(seed=6, names=[f"n{i}" for i in range(1, 6)])
    leader = world.serve()
    behind, victim = [n for n in world.names if n != leader][:2]
    world.partition(behind)
    world.run(3 * SECOND)
    friend = MemberRecord("n0", 7, key=fake_key("n0"), peer_address="n0:2380")
    introduce(world, behind, introduction(world, victim, behind, *as_told((friend,))))
    node = world.nodes[behind]
    envelope = node.actors.consensus._peer_filter.make_envelope(Peer(behind, 0, 0))  # type: ignore[union-attr]
    said = Hello(2**41, tuple(as_told((friend, friend._replace(name="n00", disk_id=8)))))
    frame = encode_frame(replace(envelope, name="n0", disk_id=7), [said])
    world.deliver(behind, Local.CONSENSUS, FromPeer(friend.key, frame))
    world.run_until(lambda: "n00" in node.address_book.names(node.raft.config))
    assert not isinstance(world.call_admin(leader, "member_remove", name=victim), Code)
    world.peer_filter = lambda _a, b, x: b != behind or not isinstance(x, Heartbeat)
    world.heal()
    world.run_until(lambda: node.raft.config.record(victim) is None)
    assert not node.address_book.introductions


def forged(world: World, by: str) -> tuple[MemberRecord, ...]:
    """Return records of all other members with a thief's key and address."""
    seats = world.nodes[by].raft.config.records
    thiefs = {"peer_address": "thief:1", "client_address": "thief:2"}
    return tuple(s._replace(key=fake_key(s.name, 9), **thiefs) for s in seats if s.name != by)


def as_told(seats: tuple[MemberRecord, ...]) -> list[DiskMember]:
    return [
        (seat.disk_id, (seat.name, seat.peer_address, seat.key, seat.client_address))
        for seat in seats
    ]


def test_a_key_that_only_a_thief_has_named_confirms_no_read() -> None:
    world = World(seed=6)
    leader = world.serve()
    victim, other = (n for n in world.names if n != leader)
    introduce(world, leader, introduction(world, victim, leader, *as_told(forged(world, victim))))
    consensus = world.nodes[other].actors.consensus  # type: ignore[union-attr]
    envelope = consensus._peer_filter.make_envelope(Peer(leader, 0, 0))
    frame = encode_frame(envelope, [ReadIndex(1, world.nodes[leader].raft.term)])
    peer_filter = world.nodes[leader].actors.consensus._peer_filter  # type: ignore[union-attr]
    assert peer_filter.receive(fake_key(other, 9), frame)[1] == [ReadIndex(1, 0)]


def test_a_thiefs_claims_about_members_are_forgotten_with_it() -> None:
    """It claims another key, which it also has, and another address for each of them."""
    world = World(seed=6)
    leader = world.serve()
    victim, other = (n for n in world.names if n != leader)
    lies = forged(world, victim)
    for name in (leader, other):
        introduce(world, name, introduction(world, victim, name, *as_told(lies)))
    assert not isinstance(world.call_admin(leader, "member_remove", name=victim), Code)
    world.run(SECOND)
    for name in (leader, other):
        raft = world.nodes[name].raft
        assert "thief" not in str(world.nodes[name].address_book.peer_list(raft.config))
    lies_change_nothing(world, leader, other, keys=lies)


@pytest.mark.parametrize("op", ["member_remove", "member_update"])
def test_a_newer_configuration_in_the_log_ends_the_trust_in_a_thief(op: str) -> None:
    """This works even for a lagging node: it gets Appends here, but no heartbeats that say how far
    the others are. The member was removed, or has another key by now."""
    world = World(seed=8, names=[f"n{i}" for i in range(1, 6)])
    leader = world.serve()
    behind, victim = [n for n in world.names if n != leader][:2]
    world.partition(behind)
    lie = introduction(world, victim, behind, *as_told(forged(world, victim)))
    fields = {"certificate": b"new"} if op == "member_update" else {}
    assert not isinstance(world.call_admin(leader, op, name=victim, **fields), Code)
    world.run(3 * SECOND)
    introduce(world, behind, lie)
    world.peer_filter = lambda _a, b, x: b != behind or not isinstance(x, Heartbeat)
    world.heal()
    raft = world.nodes[behind].raft
    index = world.nodes[leader].raft.config.index
    world.run_until(lambda: raft.config.index >= index)
    assert not world.nodes[behind].address_book.introductions


@pytest.mark.parametrize("seed", seeds(3))
def test_a_thief_cannot_hide_a_leader_that_joined_meanwhile(seed: int) -> None:
    """The thief speaks first, and claims the latest possible configuration."""
    world = World(seed)
    leader = world.serve()
    away = next(n for n in world.names if n != leader)
    victim = next(n for n in world.names if n not in (leader, away))
    lie = introduction(world, victim, away, *as_told(forged(world, victim)))
    world.crash(away)
    assert not isinstance(world.join("n4", leader), Code)
    world.run_until(lambda: "n4" in world.voters())
    assert world.call_admin(leader, "leader_transfer", name="n4") == {"leader": "n4"}
    assert not isinstance(world.call_admin("n4", "member_remove", name=victim), Code)
    world.run(SECOND)
    world.partition(away)
    world.start(away)
    world.run(SECOND)
    introduce(world, away, lie)
    world.heal()
    world.run_until(lambda: world.is_serving(away), 5 * SECOND)
    known = world.nodes[away].address_book
    world.run(SECOND)
    assert "thief" not in str(known.peer_list(world.nodes[away].raft.config))


def test_claims_about_members_are_not_passed_on() -> None:
    world = World(seed=7)
    leader = world.serve()
    alone, other = (n for n in world.names if n != leader)
    lies = forged(world, other)
    world.partition(alone)
    world.run(3 * SECOND)
    introduce(world, alone, introduction(world, other, alone, *as_told(lies)))
    world.run(SECOND)
    node = world.nodes[alone]
    known = node.address_book
    assert "thief" in str(known.peer_list(node.raft.config))
    peer_list = node.actors.gateway._local_requests.peer_list  # type: ignore[union-attr]
    assert "thief" not in str((known.make_introduction(node.raft.config), peer_list))
    world.heal()
    world.run_until(lambda: world.is_serving(alone))
    world.run(SECOND)
    assert "thief" not in str(known.peer_list(node.raft.config))


def as_somebody(frame: FromPeer, seat: MemberRecord, msg: Any) -> FromPeer:
    """Return a letter of the same thief under the name, disk and key of a member it introduced."""
    envelope, _letters = decode_frame(frame.frame)
    return FromPeer(
        seat.key, encode_frame(replace(envelope, name=seat.name, disk_id=seat.disk_id), [msg])
    )


@pytest.mark.parametrize("msg", [Removed(2**40), DiskReplaced(is_bootstrapped=True)])
def test_a_thief_counts_once_however_many_members_it_introduces(
    msg: Removed | DiskReplaced,
) -> None:
    """Otherwise one stolen key could end every node, because a majority would say so."""
    world = World(seed=6, names=[f"n{i}" for i in range(1, 6)])
    leader = world.serve()
    target, victim = [n for n in world.names if n != leader][:2]
    lies = forged(world, victim)
    frame = introduction(world, victim, target, *as_told(lies))
    world.deliver(target, Local.CONSENSUS, frame)
    for seat in lies:
        for disk in (seat.disk_id, 7):
            lie = as_somebody(frame, seat._replace(disk_id=disk), msg)
            envelope, letters = decode_frame(lie.frame)
            world.deliver(target, Local.CONSENSUS, lie)
            other = encode_frame(
                replace(envelope, bootstrap_checksum=b"another formation"), letters
            )
            world.deliver(target, Local.CONSENSUS, replace(lie, frame=other))
    world.run(SECOND)
    assert world.nodes[target].exit_error is None


def test_a_thief_completes_no_majority_for_an_isolated_leader() -> None:
    """It acknowledges an entry in the names of all members that it has introduced. Otherwise a
    client would be told that its write is safe, while no other node has it."""
    world = World(seed=6, names=[f"n{i}" for i in range(1, 6)])
    leader = world.serve()
    victim = next(n for n in world.names if n != leader)
    lies = forged(world, victim)
    frame = introduction(world, victim, leader, *as_told(lies))
    world.partition(leader)
    raft = world.nodes[leader].raft
    commit = raft.commit_index
    asked = world.submit(leader, "put", {"ttl_ms": 500}, key=b"k", value=b"v")
    world.run_until(lambda: raft.persisted_index > commit)
    world.deliver(leader, Local.CONSENSUS, frame)
    for seat in lies:
        last = raft.tail.last
        acknowledged = AppendAccepted(raft.term, last.index, last.checksum)
        world.deliver(leader, Local.CONSENSUS, as_somebody(frame, seat, acknowledged))
    world.run(100 * MS)
    assert raft.commit_index == commit
    assert not world.wait_for_outcome(asked, 5 * SECOND).ok


def test_addresses_announced_by_a_thiefs_friend_are_forgotten_with_the_thief() -> None:
    """The friend uses a member's name."""
    world = World(seed=6)
    leader = world.serve()
    target, victim = (n for n in world.names if n != leader)
    lies = forged(world, victim)
    frame = introduction(world, victim, target, *as_told(lies))
    world.deliver(target, Local.CONSENSUS, frame)
    for seat in lies:
        moved = Hello(peer_address="thief:3", client_address="thief:4")
        world.deliver(target, Local.CONSENSUS, as_somebody(frame, seat, moved))
    world.run(SECOND)
    assert not isinstance(world.call_admin(leader, "member_remove", name=victim), Code)
    world.run(SECOND)
    raft = world.nodes[target].raft
    assert "thief" not in str(world.nodes[target].address_book.peer_list(raft.config))


# -- a copy of a node ----------------------------------------------------------------------------
def copy_speaks(world: World, original: str) -> None:
    """It tells all others where it is."""
    node = world.nodes[original]
    for name in world.names:
        if name != original:
            envelope = node.actors.consensus._peer_filter.make_envelope(Peer(name, 0, 0))  # type: ignore[union-attr]
            said = encode_frame(
                replace(envelope, boot_id=4711),
                [Hello(peer_address="copy:1", client_address="copy:2")],
            )
            world.deliver(name, Local.CONSENSUS, FromPeer(node.key, said))


@pytest.mark.parametrize("seed", seeds(3))
def test_a_leader_does_not_hear_a_copy_of_a_node_that_is_active(seed: int) -> None:
    """Else the copy would get the next entries, and the original would end for lack of them."""
    world = World(seed)
    leader = world.serve()
    original = next(n for n in world.names if n != leader)
    world.run(SECOND)
    for _ in range(20):
        copy_speaks(world, original)
        world.run(100 * MS)
        assert world.nodes[leader].peer_addresses[original] == f"{original}:2380"
    assert world.nodes[leader].raft.peers[original].boot_id == world.nodes[original].raft.me.boot_id
    assert world.is_serving()


@pytest.mark.parametrize("announced", [False, True])
@pytest.mark.parametrize("seed", seeds(3))
def test_a_started_copy_of_a_node_leaves_nothing_that_keeps_the_original_out(
    seed: int, announced: bool
) -> None:
    """The copy has the name, the key and the disk, and another boot and address. It says where it
    is while the original is silent, perhaps also to the leader, and ends."""
    world = World(seed)
    leader = world.serve()
    original = next(n for n in world.names if n != leader)
    world.new_addresses[original] = f"{original}:2380"  # it is found only there
    node = world.nodes[original]
    world.pause(original)
    world.run(SECOND)
    copy_speaks(world, original)
    if announced:
        where = {"peer_address": "copy:1", "client_address": "copy:2"}
        world.submit_admin(leader, "join", name=original, disk=node.raft.disk_id, **where)
    world.run_until(lambda: world.nodes[leader].peer_addresses[original] == "copy:1")
    world.resume(original)
    world.run(5 * SECOND)
    world.run_until(lambda: world.is_serving(*world.names), 5 * SECOND)
    assert world.nodes[leader].peer_addresses[original] == f"{original}:2380"
    assert node.raft.me.boot_id == world.nodes[leader].raft.peers[original].boot_id


# -- removed members -----------------------------------------------------------------------------
def removed_while_away(seed: int) -> tuple[World, str, str, str]:
    """Return a world, its leader, another member, and one that does not know of its removal."""
    world = World(seed)
    leader = world.serve()
    other, gone = (n for n in world.names if n != leader)
    world.crash(gone)
    assert not isinstance(world.call_admin(leader, "member_remove", name=gone), Code)
    world.run(SECOND)
    return world, leader, other, gone


@pytest.mark.parametrize("seed", seeds(3))
def test_a_node_ends_if_a_majority_says_so_and_not_for_one_member(seed: int) -> None:
    world, leader, other, gone = removed_while_away(seed)
    world.crash(other)
    world.start(gone)
    world.run(10 * SECOND)
    assert world.nodes[gone].exit_error is None
    assert f"{leader} says that {gone} was removed" in str(world.nodes[gone].log_lines)
    world.start(other)
    world.run_until(lambda: world.nodes[gone].exit_error is not None)
    assert get_exit_code(world, gone) is ExitCode.REMOVED


def test_the_remaining_one_of_two_members_is_a_majority() -> None:
    world = World(seed=4, names=("n1", "n2"))
    leader = world.serve()
    gone = next(n for n in world.names if n != leader)
    world.peer_filter = lambda _a, b, x: b != gone or not isinstance(x, AppendEntries | Removed)
    assert not isinstance(world.call_admin(leader, "member_remove", name=gone), Code)
    world.restart(gone)
    world.run(3 * SECOND)
    assert world.nodes[gone].exit_error is None
    world.peer_filter = accept_all
    world.run_until(lambda: world.nodes[gone].exit_error is not None)
    assert get_exit_code(world, gone) is ExitCode.REMOVED


def test_a_node_that_joined_again_is_not_ended_by_news_of_its_earlier_removal() -> None:
    """It has the same certificate. The other member learns the newer configuration from it."""
    world = World(seed=5, names=[f"n{i}" for i in range(1, 6)])
    leader = world.serve()
    back, behind = [n for n in world.names if n != leader][:2]
    world.wipe(back)
    assert not isinstance(world.call_admin(leader, "member_remove", name=back), Code)
    world.run(SECOND)
    world.crash(behind)
    assert not isinstance(world.join(back, leader), Code)
    world.run_until(lambda: back in world.voters())
    assert world.call_admin(leader, "leader_transfer", name=back) == {"leader": back}
    world.run_until(lambda: world.is_serving(back))
    world.start(behind)
    world.run_until(lambda: world.is_serving(behind, back))
    assert [n for n in world.names if world.nodes[n].exit_error] == []


def test_a_stolen_key_of_a_current_member_can_remove_another_member() -> None:
    """Raft cannot prevent this, and docs/security.md says so."""
    world = World(seed=5)
    leader = world.serve()
    stolen, victim = (name for name in world.names if name != leader)
    request = pack_request(AdminRequest("member_remove", {"name": victim, "force": True}, "thief"))
    envelope, _messages = decode_frame(introduction(world, stolen, leader).frame)
    world.receive(stolen, leader, encode_frame(envelope, [AdminCall(0, 5_000, 2**40, request)]))
    world.run_until(lambda: get_exit_code(world, victim) is ExitCode.REMOVED)
