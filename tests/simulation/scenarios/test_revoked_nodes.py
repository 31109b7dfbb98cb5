"""A revoked node key cannot become a member's, and a revocation never costs the quorum."""

from dkv.errors import Code
from dkv.limits import INT_MAX, MS, SECOND
from dkv.messages.address import Local
from dkv.messages.messages import MemberAddress, MemberCertificate, PeerList
from tests.simulation.scenarios.secured_world import ROOT, SecuredWorld, is_revoked
from tests.support.simulator.admin import fake_certificate, fake_key
from tests.support.simulator.intruder import verify
from tests.support.simulator.world import World


def revoke(world: World, leader: str, name: str, serial: int = 1) -> None:
    assert world.call(leader, "access_revoke", name=name, serial=serial, until=INT_MAX).ok
    world.run(200 * MS)


def check_revoked_key_cannot_join(seed: int) -> None:
    world = World(seed)
    leader = world.serve()
    name = next(each for each in world.names if each != leader)
    world.wipe(name)
    assert not isinstance(world.call_admin(leader, "member_remove", name=name), Code)
    revoke(world, leader, name)
    assert world.join(name, leader) is Code.CERTIFICATE_REFUSED
    updated = world.call_admin(
        leader, "member_update", name=name, certificate=b"-", certificate_number=0
    )
    assert updated is Code.CERTIFICATE_REFUSED
    world.wipe(name)
    world.create_joining_node(name, 1)
    world.start(name)
    assert not isinstance(world.request_join(name, leader), Code)
    world.run_until(lambda: name in world.voters())


def test_only_a_new_key_takes_the_invitation() -> None:
    check_revoked_key_cannot_join(1)


def test_a_follower_that_lags_does_not_forward_the_join_of_a_revoked_node() -> None:
    world = SecuredWorld(verify)
    assert world.present("n4:node", world.follower).ok
    assert world.do(ROOT, world.first, "member_add", name="n4").ok
    world.lag()
    world.revoke("n4")
    asked = world.begin("n4:node", world.follower, "join", name="n4", disk=1)
    world.wait(100 * MS)
    world.catch_up()
    assert is_revoked(world.wait_for_outcome(asked))


def test_the_peer_port_ignores_a_revoked_key_whose_certificate_is_in_the_folder() -> None:
    world = World(1)
    leader = world.serve()
    name = next(each for each in world.names if each != leader)
    revoke(world, leader, name, serial=2)
    member = MemberAddress(name, f"{name}:2380", fake_key(name, 1), f"{name}:3000")
    peer_list = PeerList(
        (member,), certificates=(MemberCertificate(name, fake_certificate(name, 1)),)
    )
    world.deliver(leader, Local.CONSENSUS, peer_list)
    node = world.nodes[name]
    node.plan = node.plan._replace(
        peer_list=peer_list
    )  # its messages now come with the revoked key
    world.run(2 * SECOND)
    members = world.call_admin(leader, "member_list")["members"]
    assert [each["name"] for each in members if not each["alive"]] == [name]


def test_revoking_all_members_does_not_stop_the_cluster() -> None:
    world = World(1)
    leader = world.serve()
    for name in world.names:
        revoke(world, leader, name)
    for name in world.names:
        world.restart(name)
    world.run_until(lambda: world.is_serving(*world.names))
    assert world.put(leader, b"k", b"v").ok
