"""Tests that a node with a revoked certificate cannot join, and that revoking keeps the quorum.

A node's fake certificates and keys are numbered, starting with 0 for the original.
"""

from dkv._errors import Code
from dkv._limits import INT_MAX, MS, SECOND
from tests.simulation.scenarios.secured_world import ROOT, SecuredWorld, is_revoked
from tests.support.protocol.requests import pick_follower
from tests.support.simulator.intruder import verify
from tests.support.simulator.world import World


def revoke(world: World, leader: str, name: str, serial: int = 1) -> None:
    assert world.call(leader, "access_revoke", name=name, serial=serial, until=INT_MAX).ok
    world.run(200 * MS)


def check_revoked_key_cannot_join(seed: int) -> None:
    """Remove and revoke a member, and check that it can rejoin only with a new certificate."""
    world = World(seed)
    leader = world.serve()
    name = pick_follower(world)
    world.wipe(name)
    assert not isinstance(world.call_admin(leader, "member_remove", name=name), Code)
    revoke(world, leader, name)
    assert world.join(name, leader) is Code.CERTIFICATE_REFUSED
    response = world.call_admin(
        leader, "member_update", name=name, certificate=b"-", certificate_number=0
    )
    assert response is Code.CERTIFICATE_REFUSED
    world.wipe(name)
    world.create_joining_node(name, 1)
    world.start(name)
    assert not isinstance(world.request_join(name, leader), Code)
    world.run_until(lambda: name in world.voters())


def test_removed_and_revoked_node_needs_new_key_to_rejoin() -> None:
    check_revoked_key_cannot_join(1)


def test_follower_that_lags_does_not_forward_join_of_revoked_node() -> None:
    world = SecuredWorld(verify)
    assert world.authenticate("n4:node", world.follower).ok
    assert world.call_as(ROOT, world.initial_leader, "member_add", name="n4").ok
    world.pause_apply()  # Only `world.follower` stops applying entries.
    world.revoke("n4")
    request_id = world.submit_as("n4:node", world.follower, "join", name="n4", disk_id=1)
    world.wait(100 * MS)
    world.resume_apply()
    assert is_revoked(world.wait_for_outcome(request_id))


def test_peer_port_ignores_revoked_key_from_certificate_directory() -> None:
    world = World(1)
    leader = world.serve()
    name = pick_follower(world)
    revoke(world, leader, name, serial=2)
    world.load_certificates(leader, **{name: (1,)})
    # From now on, the node sends its messages with the revoked key.
    world.load_certificates(name, **{name: (1,)})
    world.run(2 * SECOND)
    members = world.call_admin(leader, "member_list").members
    assert [info.name for info in members if not info.alive] == [name]


def test_revoking_all_members_does_not_stop_cluster() -> None:
    world = World(1)
    leader = world.serve()
    for name in world.names:
        revoke(world, leader, name)
    for name in world.names:
        world.restart(name)
    world.run_until(lambda: world.is_serving(*world.names))
    assert world.put(leader, b"k", b"v").ok
