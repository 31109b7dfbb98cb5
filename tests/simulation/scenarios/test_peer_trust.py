"""Tests which peers a node trusts, and what an attacker with a stolen peer key can do.

A node accepts messages only from members, identified by name, key and disk id. A member may
introduce other members to a lagging node in a `Hello`, but introduced members count towards no
quorum. A node exits as removed only if a majority reports it.
"""

from typing import Any

import pytest
from msgspec.structs import replace

from dkv._errors import Code, ExitCode
from dkv._limits import MS, SECOND
from dkv._release import CURRENT_RELEASE
from dkv_actors.core.cluster.admin_requests import AdminRequest, pack_request
from dkv_actors.core.messages.address import Local, Peer
from dkv_actors.core.messages.codec import decode_frame, encode_frame
from dkv_actors.core.messages.messages import (
    AdminCall,
    AppendAccepted,
    AppendEntries,
    DiskReplaced,
    FromPeer,
    Heartbeat,
    Hello,
    IntroducedMember,
    MemberAddress,
    ReadIndex,
    Removed,
)
from dkv_actors.core.raft.configuration import MemberRecord
from tests.simulation.scenarios.helpers import get_exit_code, replace_disk
from tests.simulation.scenarios.stolen_keys import (
    check_forgeries_are_ignored,
    deliver_introduction,
    forge_introduction,
    get_record,
    to_introduced_members,
)
from tests.support.seeds import seeds
from tests.support.simulator.admin import fake_certificate, fake_key
from tests.support.simulator.forgery import send_forged_messages
from tests.support.simulator.world import World, accept_all


# -- Former members --------------------------------------------------------------------------------
@pytest.mark.parametrize("seed", seeds(3))
def test_key_of_removed_member_is_ignored(seed: int) -> None:
    world = World(seed)
    leader = world.serve()  # Start all nodes, and wait until they serve clients.
    assert not isinstance(world.join("n4", leader), Code)
    world.run_until(lambda: "n4" in world.voters())
    assert not isinstance(world.call_admin(leader, "member_remove", name="n4"), Code)
    world.run_until(lambda: world.nodes["n4"].exit_error is not None)
    world.run(SECOND)
    check_forgeries_are_ignored(world, "n1", "n2", "n3")
    # The removed member's certificate is still on disk, so check again after a restart.
    for name in ("n1", "n2", "n3"):
        world.restart(name)
    world.run_until(lambda: world.is_serving("n1", "n2", "n3"))
    check_forgeries_are_ignored(world, "n1", "n2", "n3")


# A node's fake certificates and keys are numbered: 0 is the original, and 1 is a newer one.
@pytest.mark.parametrize("certificate", [0, 1])
@pytest.mark.parametrize("seed", seeds(3))
def test_key_of_replaced_node_is_ignored(seed: int, certificate: int) -> None:
    """A new node has joined under the same name, with the same or a new certificate."""
    world = World(seed)
    leader = world.serve()
    wiped = next(name for name in world.names if name != leader)
    replace_disk(world, leader, wiped, certificate)
    check_forgeries_are_ignored(world, "n1", "n2", "n3")


@pytest.mark.parametrize("seed", seeds(3))
def test_leader_being_removed_ignores_key_of_replaced_node(seed: int) -> None:
    """The leader is not in its latest configuration, but must still check its peers' disk ids."""
    world = World(seed)
    leader = world.serve()
    wiped = next(name for name in world.names if name != leader)
    replace_disk(world, leader, wiped)
    world.peer_filter = lambda _sender, receiver, msg: (
        receiver != leader or not isinstance(msg, AppendAccepted)
    )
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


def test_keys_of_two_replaced_nodes_are_ignored() -> None:
    """Both were replaced at once, and joined with new disks but their old certificates."""
    world = World(seed=9, names=[f"n{i}" for i in range(1, 6)])
    leader = world.serve()
    wiped = [name for name in world.names if name != leader][:2]
    for name in wiped:
        world.wipe(name)
    for name in wiped:
        assert not isinstance(world.call_admin(leader, "member_replace", name=name), Code)
        world.create_joining_node(name)
        world.start(name)
    world.run(3 * SECOND)
    for name in wiped:
        assert not isinstance(world.request_join(name, leader), Code)
    world.run_until(lambda: world.voters() == sorted(world.names))
    world.run(SECOND)
    assert {record.name for record in world.nodes[leader].raft.config.removed} == set(wiped)
    check_forgeries_are_ignored(world, *world.names)


# -- Replaced keys ---------------------------------------------------------------------------------
# Arguments of `join`.
ATTACKER_FIELDS = {
    "feature_level": CURRENT_RELEASE.level,
    "peer_address": "attacker:1",
    "client_address": "attacker:2",
}


def rotate_key(world: World, leader: str, name: str) -> None:
    """Give a member a new key, and make all nodes reload their certificates."""
    for node in world.names:
        world.load_certificates(node, **{name: (1,)})
    world.run_until(lambda: get_record(world, leader, name).key == fake_key(name, 1))


@pytest.mark.parametrize("disk_is_lost", [False, True])
@pytest.mark.parametrize("seed", seeds(3))
def test_rotated_key_cannot_take_over_member(seed: int, disk_is_lost: bool) -> None:
    """The attacker has the old key, its certificate, and the disk id, which any client can read."""
    world = World(seed)
    leader = world.serve()
    name = next(name for name in world.names if name != leader)
    if disk_is_lost:
        replace_disk(world, leader, name, certificate=1)
    else:
        rotate_key(world, leader, name)
    before = get_record(world, leader, name)
    assert before.certificate == fake_certificate(name, 1)
    disk_id = world.nodes[name].raft.disk_id
    for op, fields in (
        ("join", {"disk_id": disk_id, **ATTACKER_FIELDS}),
        ("join", {"disk_id": 4711, **ATTACKER_FIELDS}),
        ("member_update", {"certificate": b"old"}),
    ):
        rejection = world.call_admin(leader, op, certificate_number=0, name=name, **fields)
        assert rejection is Code.CERTIFICATE_REFUSED
    assert get_record(world, leader, name) == before
    assert world.is_serving()


def test_outdated_certificate_file_does_not_restore_rotated_key() -> None:
    """A node restarts with the old certificate files, but its log records the new key."""
    world = World(seed=3)
    leader = world.serve()
    name, other = (name for name in world.names if name != leader)
    old = world.nodes[other].spec
    rotate_key(world, leader, name)
    world.run_until(lambda: get_record(world, other, name).key == fake_key(name, 1))
    world.run(SECOND)
    world.crash(other)
    world.start_node(other, old)
    node = world.nodes[other]
    assert node.address_book.keys(name, node.raft.config) == (fake_key(name, 1),)
    world.run_until(world.is_serving)


def test_older_certificate_of_same_key_updates_only_the_address() -> None:
    """The certificate was renewed with the same key, and then the old file was restored."""
    world = World(seed=4)
    leader = world.serve()
    name = next(name for name in world.names if name != leader)
    before = get_record(world, leader, name)
    older = fake_certificate(name, -1)
    fields = {"name": name, "disk_id": before.disk_id, **ATTACKER_FIELDS}
    request = pack_request(AdminRequest("join", fields, name, before.key, older))
    world.deliver(leader, Local.CONSENSUS, AdminCall(1, 5_000, 0, request))
    world.run_until(lambda: get_record(world, leader, name).peer_address == "attacker:1")
    assert get_record(world, leader, name).certificate == before.certificate


# -- Members that a node does not know yet ---------------------------------------------------------
@pytest.mark.parametrize("seed", seeds(4))
def test_returning_node_follows_leader_that_joined_meanwhile(seed: int) -> None:
    world = World(seed)
    leader = world.serve()
    offline_node = next(name for name in world.names if name != leader)
    world.crash(offline_node)
    assert not isinstance(world.join("n4", leader), Code)
    world.run_until(lambda: "n4" in world.voters())
    assert world.call_admin(leader, "leader_transfer", name="n4") == {"leader": "n4"}
    world.run_until(lambda: world.is_serving("n4"))
    assert world.put("n4", b"k", b"v").ok
    term = world.nodes["n4"].raft.term
    world.start(offline_node)
    world.run_until(lambda: world.is_serving(offline_node), 3 * SECOND)
    assert world.get(offline_node, b"k").item
    assert world.nodes["n4"].raft.term == term  # No election was needed.


def test_introductions_are_dropped_when_introducer_is_removed() -> None:
    """Removing the compromised member must remove all of the attacker's access."""
    world = World(seed=6)
    leader = world.serve()
    victim = next(name for name in world.names if name != leader)
    for name in world.names:
        if name != victim:
            fake_member = IntroducedMember(7, MemberAddress("n0", "n0:2380", ""), fake_key("n0"))
            deliver_introduction(world, name, forge_introduction(world, victim, name, fake_member))
    assert not isinstance(world.call_admin(leader, "member_remove", name=victim), Code)
    world.run(SECOND)
    check_forgeries_are_ignored(world, *[name for name in world.names if name != victim])


def test_transitive_introductions_are_dropped_when_introducer_is_removed() -> None:
    """The attacker introduces a fake member, which introduces another."""
    world = World(seed=6, names=[f"n{i}" for i in range(1, 6)])
    leader = world.serve()
    lagging, victim = [name for name in world.names if name != leader][:2]
    world.partition(lagging)
    world.run(3 * SECOND)
    fake_member = MemberRecord("n0", 7, key=fake_key("n0"), peer_address="n0:2380")
    deliver_introduction(
        world,
        lagging,
        forge_introduction(world, victim, lagging, *to_introduced_members((fake_member,))),
    )
    node = world.nodes[lagging]
    envelope = node.actors.consensus._peer_filter.make_envelope(Peer(lagging, 0, 0))
    hello = Hello(
        2**41,
        tuple(to_introduced_members((fake_member, fake_member._replace(name="n00", disk_id=8)))),
    )
    frame = encode_frame(replace(envelope, name="n0", disk_id=7), [hello])
    world.deliver(lagging, Local.CONSENSUS, FromPeer(fake_member.key, frame))
    world.run_until(lambda: "n00" in node.address_book.names(node.raft.config))
    assert not isinstance(world.call_admin(leader, "member_remove", name=victim), Code)
    world.peer_filter = lambda _sender, receiver, msg: (
        receiver != lagging or not isinstance(msg, Heartbeat)
    )
    world.heal()
    world.run_until(lambda: node.raft.config.record(victim) is None)
    assert not node.address_book.introductions


def forge_records(world: World, source: str) -> tuple[MemberRecord, ...]:
    """Return records of all members except `source`, with the attacker's keys and addresses."""
    records = world.nodes[source].raft.config.records
    addresses = {"peer_address": "attacker:1", "client_address": "attacker:2"}
    return tuple(
        record._replace(key=fake_key(record.name, 9), **addresses)
        for record in records
        if record.name != source
    )


def test_introduced_key_cannot_confirm_read() -> None:
    world = World(seed=6)
    leader = world.serve()
    victim, other = (name for name in world.names if name != leader)
    deliver_introduction(
        world,
        leader,
        forge_introduction(
            world, victim, leader, *to_introduced_members(forge_records(world, victim))
        ),
    )
    consensus = world.nodes[other].actors.consensus
    envelope = consensus._peer_filter.make_envelope(Peer(leader, 0, 0))
    frame = encode_frame(envelope, [ReadIndex(1, world.nodes[leader].raft.term)])
    peer_filter = world.nodes[leader].actors.consensus._peer_filter
    _sender, messages = peer_filter.receive(fake_key(other, 9), frame)
    # A voter's ReadIndex in the current term also confirms the leader's leadership. The term must
    # be cleared if the key is only known from an introduction.
    assert messages == [ReadIndex(1, 0)]


def test_forged_keys_and_addresses_are_dropped_when_introducer_is_removed() -> None:
    """The attacker claims that every other member has a key and an address that it controls."""
    world = World(seed=6)
    leader = world.serve()
    victim, other = (name for name in world.names if name != leader)
    forged_records = forge_records(world, victim)
    for name in (leader, other):
        deliver_introduction(
            world,
            name,
            forge_introduction(world, victim, name, *to_introduced_members(forged_records)),
        )
    assert not isinstance(world.call_admin(leader, "member_remove", name=victim), Code)
    world.run(SECOND)
    for name in (leader, other):
        raft = world.nodes[name].raft
        assert "attacker" not in str(world.nodes[name].address_book.peer_list(raft.config))
    check_forgeries_are_ignored(world, leader, other, keys=forged_records)


@pytest.mark.parametrize("op", ["member_remove", "member_update"])
def test_newer_configuration_invalidates_introductions(op: str) -> None:
    """The compromised member is removed or gets a new key.

    The lagging node receives the entries, but no heartbeats that would show it has caught up.
    """
    world = World(seed=8, names=[f"n{i}" for i in range(1, 6)])
    leader = world.serve()
    lagging, victim = [name for name in world.names if name != leader][:2]
    world.partition(lagging)
    forgery = forge_introduction(
        world, victim, lagging, *to_introduced_members(forge_records(world, victim))
    )
    fields = {"certificate": b"new"} if op == "member_update" else {}
    assert not isinstance(world.call_admin(leader, op, name=victim, **fields), Code)
    world.run(3 * SECOND)
    deliver_introduction(world, lagging, forgery)
    world.peer_filter = lambda _sender, receiver, msg: (
        receiver != lagging or not isinstance(msg, Heartbeat)
    )
    world.heal()
    raft = world.nodes[lagging].raft
    index = world.nodes[leader].raft.config.index
    world.run_until(lambda: raft.config.index >= index)
    assert not world.nodes[lagging].address_book.introductions


@pytest.mark.parametrize("seed", seeds(3))
def test_attacker_cannot_hide_leader_that_joined_meanwhile(seed: int) -> None:
    """The attacker's introduction arrives first, and claims a very high configuration index."""
    world = World(seed)
    leader = world.serve()
    offline_node = next(name for name in world.names if name != leader)
    victim = next(name for name in world.names if name not in (leader, offline_node))
    forgery = forge_introduction(
        world, victim, offline_node, *to_introduced_members(forge_records(world, victim))
    )
    world.crash(offline_node)
    assert not isinstance(world.join("n4", leader), Code)
    world.run_until(lambda: "n4" in world.voters())
    assert world.call_admin(leader, "leader_transfer", name="n4") == {"leader": "n4"}
    assert not isinstance(world.call_admin("n4", "member_remove", name=victim), Code)
    world.run(SECOND)
    world.partition(offline_node)
    world.start(offline_node)
    world.run(SECOND)
    deliver_introduction(world, offline_node, forgery)
    world.heal()
    world.run_until(lambda: world.is_serving(offline_node), 5 * SECOND)
    address_book = world.nodes[offline_node].address_book
    world.run(SECOND)
    assert "attacker" not in str(address_book.peer_list(world.nodes[offline_node].raft.config))


def test_introductions_are_not_forwarded() -> None:
    world = World(seed=7)
    leader = world.serve()
    isolated_node, other = (name for name in world.names if name != leader)
    forged_records = forge_records(world, other)
    world.partition(isolated_node)
    world.run(3 * SECOND)
    deliver_introduction(
        world,
        isolated_node,
        forge_introduction(world, other, isolated_node, *to_introduced_members(forged_records)),
    )
    world.run(SECOND)
    node = world.nodes[isolated_node]
    address_book = node.address_book
    assert "attacker" in str(address_book.peer_list(node.raft.config))
    peer_list = node.actors.gateway._local_requests.peer_list
    assert "attacker" not in str((address_book.make_introduction(node.raft.config), peer_list))
    world.heal()
    world.run_until(lambda: world.is_serving(isolated_node))
    world.run(SECOND)
    assert "attacker" not in str(address_book.peer_list(node.raft.config))


def impersonate(frame: FromPeer, record: MemberRecord, msg: Any) -> FromPeer:
    """Forge a message with the name, disk id and key of a member that the attacker introduced."""
    envelope, _messages = decode_frame(frame.frame)
    return FromPeer(
        record.key, encode_frame(replace(envelope, name=record.name, disk_id=record.disk_id), [msg])
    )


# `DiskReplaced` tells a node that the cluster knows its name under another disk id.
@pytest.mark.parametrize("msg", [Removed(2**40), DiskReplaced(is_bootstrapped=True)])
def test_attacker_counts_once_however_many_members_it_introduces(
    msg: Removed | DiskReplaced,
) -> None:
    """Otherwise one stolen key could fake a majority and make every node exit."""
    world = World(seed=6, names=[f"n{i}" for i in range(1, 6)])
    leader = world.serve()
    target, victim = [name for name in world.names if name != leader][:2]
    forged_records = forge_records(world, victim)
    frame = forge_introduction(world, victim, target, *to_introduced_members(forged_records))
    world.deliver(target, Local.CONSENSUS, frame)
    for record in forged_records:
        for disk_id in (record.disk_id, 7):
            forgery = impersonate(frame, record._replace(disk_id=disk_id), msg)
            envelope, messages = decode_frame(forgery.frame)
            world.deliver(target, Local.CONSENSUS, forgery)
            # Also claim that the cluster was bootstrapped differently than the target recorded.
            other = encode_frame(
                replace(envelope, bootstrap_checksum=b"another bootstrap"), messages
            )
            world.deliver(target, Local.CONSENSUS, replace(forgery, frame=other))
    world.run(SECOND)
    assert world.nodes[target].exit_error is None


def test_introduced_members_cannot_complete_commit_quorum() -> None:
    """The attacker acknowledges an entry as each of the members that it has introduced.

    If that counted, a write that only the leader has would be reported as committed.
    """
    world = World(seed=6, names=[f"n{i}" for i in range(1, 6)])
    leader = world.serve()
    victim = next(name for name in world.names if name != leader)
    forged_records = forge_records(world, victim)
    frame = forge_introduction(world, victim, leader, *to_introduced_members(forged_records))
    world.partition(leader)
    raft = world.nodes[leader].raft
    commit_index = raft.commit_index
    request_id = world.submit(leader, "put", {"ttl_ms": 500}, key=b"k", value=b"v")
    world.run_until(lambda: raft.persisted_index > commit_index)
    world.deliver(leader, Local.CONSENSUS, frame)
    for record in forged_records:
        last = raft.log.last
        ack = AppendAccepted(raft.term, last.index, last.checksum)
        world.deliver(leader, Local.CONSENSUS, impersonate(frame, record, ack))
    world.run(100 * MS)
    assert raft.commit_index == commit_index
    assert not world.wait_for_outcome(request_id, 5 * SECOND).ok


def test_addresses_from_introduced_members_are_dropped_with_introducer() -> None:
    """The introduced members use the names of real members."""
    world = World(seed=6)
    leader = world.serve()
    target, victim = (name for name in world.names if name != leader)
    forged_records = forge_records(world, victim)
    frame = forge_introduction(world, victim, target, *to_introduced_members(forged_records))
    world.deliver(target, Local.CONSENSUS, frame)
    for record in forged_records:
        hello = Hello(peer_address="attacker:3", client_address="attacker:4")
        world.deliver(target, Local.CONSENSUS, impersonate(frame, record, hello))
    world.run(SECOND)
    assert not isinstance(world.call_admin(leader, "member_remove", name=victim), Code)
    world.run(SECOND)
    raft = world.nodes[target].raft
    assert "attacker" not in str(world.nodes[target].address_book.peer_list(raft.config))


# -- Cloned nodes ----------------------------------------------------------------------------------
def announce_clone(world: World, original: str) -> None:
    """Make a clone of a node announce its own address to all other nodes."""
    node = world.nodes[original]
    for name in world.names:
        if name != original:
            envelope = node.actors.consensus._peer_filter.make_envelope(Peer(name, 0, 0))
            frame = encode_frame(
                replace(envelope, boot_id=4711),
                [Hello(peer_address="copy:1", client_address="copy:2")],
            )
            world.deliver(name, Local.CONSENSUS, FromPeer(node.key, frame))


@pytest.mark.parametrize("seed", seeds(3))
def test_leader_ignores_clone_of_active_node(seed: int) -> None:
    """Otherwise the clone would acknowledge entries, and the original would lack them."""
    world = World(seed)
    leader = world.serve()
    original = next(name for name in world.names if name != leader)
    world.run(SECOND)
    for _ in range(20):
        announce_clone(world, original)
        world.run(100 * MS)
        assert world.nodes[leader].peer_addresses[original] == f"{original}:2380"
    assert world.nodes[leader].raft.peers[original].boot_id == world.nodes[original].raft.me.boot_id
    assert world.is_serving()


def find_clone_warnings(world: World, name: str) -> list[str]:
    lines = world.nodes[name].log_lines
    return [line.message for line in lines if line.reason == "duplicate_process"]


@pytest.mark.ci
def test_clone_is_logged_once_a_minute() -> None:
    world = World(1)
    leader = world.serve()
    original = next(name for name in world.names if name != leader)
    for _ in range(70):
        announce_clone(world, original)
        world.run(SECOND)
    warnings = find_clone_warnings(world, leader)
    assert len(warnings) == 2
    assert f"two processes are running as member {original}" in warnings[0]


@pytest.mark.ci
@pytest.mark.parametrize("uptime_s", [1, 8])
def test_restarts_are_not_logged_as_a_clone(uptime_s: int) -> None:
    world = World(1)
    leader = world.serve()
    follower = next(name for name in world.names if name != leader)
    for _ in range(16 // uptime_s):
        announce_clone(world, follower)  # This stands for a late frame of an earlier process.
        world.run(uptime_s * SECOND)
        world.restart(follower)
    world.run(2 * SECOND)
    assert not any(find_clone_warnings(world, name) for name in world.names)


@pytest.mark.parametrize("clone_joins", [False, True])
@pytest.mark.parametrize("seed", seeds(3))
def test_original_recovers_after_clone_exits(seed: int, clone_joins: bool) -> None:
    """The clone has the same name, key and disk id, but its own boot id and address.

    While the original is paused, the clone announces its address, optionally rejoins, and exits.
    """
    world = World(seed)
    leader = world.serve()
    original = next(name for name in world.names if name != leader)
    # The original is reachable only at this address.
    world.new_addresses[original] = f"{original}:2380"
    node = world.nodes[original]
    world.pause(original)
    world.run(SECOND)
    announce_clone(world, original)
    if clone_joins:
        addresses = {"peer_address": "copy:1", "client_address": "copy:2"}
        world.submit_admin(leader, "join", name=original, disk_id=node.raft.disk_id, **addresses)
    world.run_until(lambda: world.nodes[leader].peer_addresses[original] == "copy:1")
    world.resume(original)
    world.run(5 * SECOND)
    world.run_until(lambda: world.is_serving(*world.names), 5 * SECOND)
    assert world.nodes[leader].peer_addresses[original] == f"{original}:2380"
    assert node.raft.me.boot_id == world.nodes[leader].raft.peers[original].boot_id


# -- Removed members -------------------------------------------------------------------------------
def remove_offline_member(seed: int) -> tuple[World, str, str, str]:
    """Return a world, its leader, another member, and one that does not know of its removal."""
    world = World(seed)
    leader = world.serve()
    other, removed_node = (name for name in world.names if name != leader)
    world.crash(removed_node)
    assert not isinstance(world.call_admin(leader, "member_remove", name=removed_node), Code)
    world.run(SECOND)
    return world, leader, other, removed_node


@pytest.mark.parametrize("seed", seeds(3))
def test_node_exits_only_when_majority_reports_its_removal(seed: int) -> None:
    world, leader, other, removed_node = remove_offline_member(seed)
    world.crash(other)
    world.start(removed_node)
    world.run(10 * SECOND)
    assert world.nodes[removed_node].exit_error is None
    assert f"{leader} reports that {removed_node} was removed" in str(
        world.nodes[removed_node].log_lines
    )
    world.start(other)
    world.run_until(lambda: world.nodes[removed_node].exit_error is not None)
    assert get_exit_code(world, removed_node) is ExitCode.REMOVED


def test_remaining_one_of_two_members_is_majority() -> None:
    world = World(seed=4, names=("n1", "n2"))
    leader = world.serve()
    removed_node = next(name for name in world.names if name != leader)
    world.peer_filter = lambda _sender, receiver, msg: (
        receiver != removed_node or not isinstance(msg, AppendEntries | Removed)
    )
    assert not isinstance(world.call_admin(leader, "member_remove", name=removed_node), Code)
    world.restart(removed_node)
    world.run(3 * SECOND)
    assert world.nodes[removed_node].exit_error is None
    world.peer_filter = accept_all
    world.run_until(lambda: world.nodes[removed_node].exit_error is not None)
    assert get_exit_code(world, removed_node) is ExitCode.REMOVED


def test_rejoined_node_ignores_report_of_its_earlier_removal() -> None:
    """The node keeps its certificate. A lagging member learns the new configuration from it."""
    world = World(seed=5, names=[f"n{i}" for i in range(1, 6)])
    leader = world.serve()
    rejoined_node, lagging = [name for name in world.names if name != leader][:2]
    world.wipe(rejoined_node)
    assert not isinstance(world.call_admin(leader, "member_remove", name=rejoined_node), Code)
    world.run(SECOND)
    world.crash(lagging)
    assert not isinstance(world.join(rejoined_node, leader), Code)
    world.run_until(lambda: rejoined_node in world.voters())
    assert world.call_admin(leader, "leader_transfer", name=rejoined_node) == {
        "leader": rejoined_node
    }
    world.run_until(lambda: world.is_serving(rejoined_node))
    world.start(lagging)
    world.run_until(lambda: world.is_serving(lagging, rejoined_node))
    assert [name for name in world.names if world.nodes[name].exit_error] == []


def test_stolen_key_of_current_member_can_remove_another_member() -> None:
    """This is a known limit of Raft, documented in docs/security.md."""
    world = World(seed=5)
    leader = world.serve()
    compromised_node, victim = (name for name in world.names if name != leader)
    request = pack_request(
        AdminRequest("member_remove", {"name": victim, "force": True}, "attacker")
    )
    envelope, _messages = decode_frame(forge_introduction(world, compromised_node, leader).frame)
    world.receive(
        compromised_node, leader, encode_frame(envelope, [AdminCall(0, 5_000, 2**40, request)])
    )
    world.run_until(lambda: get_exit_code(world, victim) is ExitCode.REMOVED)
