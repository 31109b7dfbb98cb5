"""What an attacker with a stolen peer key sends, and the check that it has no effect."""

from dkv._limits import MS
from dkv_actors.core.messages.address import Local, Peer
from dkv_actors.core.messages.codec import encode_frame
from dkv_actors.core.messages.messages import (
    FromPeer,
    Hello,
    IntroducedMember,
    MemberAddress,
)
from dkv_actors.core.raft.configuration import MemberRecord
from tests.support.simulator.forgery import send_forged_messages
from tests.support.simulator.world import World


def check_forgeries_are_ignored(
    world: World, *names: str, keys: tuple[MemberRecord, ...] = ()
) -> None:
    """Check that forged messages change neither the leader nor the terms nor the data.

    The attacker has the keys of all former members, and those in `keys`.
    """
    leader = world.leader()
    terms = {name: world.nodes[name].raft.term for name in names}
    for _ in range(5):
        assert send_forged_messages(world, world.rng, *keys)
        world.run(300 * MS)
    assert world.leader() == leader
    assert {name: world.nodes[name].raft.term for name in names} == terms
    assert not world.get(names[0], b"forged").item
    assert world.put(names[0], b"k", b"v").ok


def get_record(world: World, source: str, name: str) -> MemberRecord:
    """Return the record of member `name` in the configuration of the node `source`."""
    record = world.nodes[source].raft.config.record(name)
    assert record is not None
    return record


def forge_introduction(
    world: World, source: str, receiver: str, *members: IntroducedMember
) -> FromPeer:
    """Forge a `Hello` that introduces `members`, using the key and current state of `source`."""
    compromised_node = world.nodes[source]
    # A node's own `_peer_filter` authenticates incoming frames and builds outgoing envelopes. It is
    # unrelated to `world.peer_filter`.
    envelope = compromised_node.actors.consensus._peer_filter.make_envelope(Peer(receiver, 0, 0))
    return FromPeer(compromised_node.key, encode_frame(envelope, [Hello(2**40, members)]))


def deliver_introduction(world: World, receiver: str, frame: FromPeer) -> None:
    """Deliver a forged `Hello`. The node accepts it, because it carries a current member's key."""
    node = world.nodes[receiver]
    world.deliver(receiver, Local.CONSENSUS, frame)
    world.run_until(lambda: bool(node.address_book.introductions))


def to_introduced_members(records: tuple[MemberRecord, ...]) -> list[IntroducedMember]:
    return [
        IntroducedMember(
            record.disk_id,
            MemberAddress(record.name, record.peer_address, record.client_address),
            record.key,
        )
        for record in records
    ]
