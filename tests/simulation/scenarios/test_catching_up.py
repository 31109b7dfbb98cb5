"""Tests that a node that is replaying the log does not act on outdated permissions or members.

The mutation tests also call the scenario functions that take a seed.
"""

import pytest

from dkv._errors import Code
from dkv._limits import MS, SECOND
from dkv._protocol.status import NodeStatus
from dkv_actors.core.messages.address import Local
from dkv_actors.core.messages.messages import AppendEntries, Apply
from dkv_actors.core.principal import ETCD_PORT_PRINCIPAL, Principal
from tests.simulation.scenarios.helpers import replace_disk
from tests.simulation.scenarios.secured_world import (
    EVE,
    ROOT,
    SecuredWorld,
    is_revoked,
    parse_certificate,
)
from tests.support.simulator.forgery import send_forged_messages
from tests.support.simulator.node_specs import update_spec
from tests.support.simulator.world import World, accept_all

# The fake certificate of the node's own etcd API server. EVE and ROOT are those of two admins.
ETCD_SERVER = "port"
# Requests that a node serves without the leader, as (certificate, operation, arguments).
LOCAL_REQUESTS = (
    (EVE, "get", {"key": b"secret", "serializable": True}),
    (EVE, "list", {"serializable": True}),
    (EVE, "watch", {"revision": 1}),
    (EVE, "tail", {"after": 1}),  # Lists recent log entries.
    (EVE, "member_list", {}),
    # "access" lists the access rules.
    (ETCD_SERVER, "access", {"serializable": True}),
)


def verify_all(text: bytes, user: str, wall_s: int) -> Principal:
    """Authenticate ordinary clients and the node's own etcd API server."""
    return ETCD_PORT_PRINCIPAL if user == ETCD_SERVER else parse_certificate(text, user, wall_s)


def send_entries_singly(world: World) -> None:
    """Limit AppendEntries to one entry, so that a test can stop replication at any index."""
    for node in world.nodes.values():
        node.spec = update_spec(node.spec, max_append_bytes=1)
        node.raft.settings = node.spec.settings.raft


def cluster_with_a_secret() -> SecuredWorld:
    world = SecuredWorld(verify_all)
    send_entries_singly(world)
    assert world.call_as(ROOT, world.initial_leader, "put", key=b"secret", value=b"v").ok
    return world


def stop_replay(world: World, name: str, index: int) -> None:
    """Withhold the entries after `index` from a node."""

    def should_deliver(_sender: str, receiver: str, message: object) -> bool:
        if receiver != name or not isinstance(message, AppendEntries):
            return True
        return not message.prev_index <= index < message.prev_index + len(message.entries)

    world.peer_filter = should_deliver


def assert_not_served(world: SecuredWorld, name: str) -> None:
    """Check that the node rejects all requests that depend on its local permissions."""
    for certificate, op, arguments in LOCAL_REQUESTS:
        assert world.authenticate(certificate, name).ok
        assert world.call_as(certificate, name, op, **arguments).code == "not_ready", op
    assert (
        NodeStatus.from_wire(world.call_as(EVE, name, "status").result).state_machine.state_hash
        is None
    )


def assert_served(world: SecuredWorld, name: str) -> None:
    """Check that the node serves reads and knows that eve is revoked."""
    world.wait(4 * SECOND)
    world.authenticate(ROOT, name)
    assert world.call_as(ROOT, name, "get", key=b"secret", serializable=True).item
    assert is_revoked(world.authenticate(EVE, name))


def new_member_waits_for_permissions(_seed: int, *, replaces: bool = False) -> None:
    """Stop a new member's replay just before a revocation, and check that it serves nothing."""
    world = cluster_with_a_secret()
    name = world.follower if replaces else "n4"
    index = world.nodes[world.initial_leader].raft.commit_index
    world.revoke("eve")
    stop_replay(world, name, index)
    if replaces:
        replace_disk(world, world.initial_leader, name)
    else:
        world.join(name, world.initial_leader)
    world.run_until(lambda: world.nodes[name].state.applied_index == index)
    world.wait(SECOND)
    assert_not_served(world, name)

    world.partition(name)
    world.restart(name)
    world.wait(4 * SECOND)
    assert_not_served(world, name)

    world.heal()
    world.peer_filter = accept_all
    assert_served(world, name)


@pytest.mark.parametrize("replaces", [False, True])
def test_new_member_waits_for_current_permissions_even_after_restart(
    replaces: bool,
) -> None:
    new_member_waits_for_permissions(0, replaces=replaces)


@pytest.mark.parametrize("was_down", [False, True])
def test_returning_member_waits_for_missed_permission_changes(was_down: bool) -> None:
    world = cluster_with_a_secret()
    world.wait(SECOND)
    stop_replay(world, world.follower, world.nodes[world.initial_leader].raft.commit_index)
    world.partition(world.follower)
    world.revoke("eve")
    world.wait(5 * SECOND)
    if was_down:
        world.restart(world.follower)
        world.wait(10 * MS)
        assert_not_served(world, world.follower)
    world.heal()
    world.wait(SECOND)
    assert_not_served(world, world.follower)
    world.peer_filter = accept_all
    assert_served(world, world.follower)


def test_sole_survivor_serves_after_applying_its_log() -> None:
    world = cluster_with_a_secret()
    world.message_filter = lambda name, actor, msg: (
        (name, actor, type(msg)) != (world.follower, Local.STATE_MACHINE, Apply)
    )
    world.revoke("eve")
    world.wait(SECOND)
    for name in world.names:
        world.crash(name)
    # Keep the follower from applying entries.
    world.pause_apply()
    world.start(world.follower)
    world.wait(4 * SECOND)
    assert_not_served(world, world.follower)
    world.resume_apply()
    assert_served(world, world.follower)


def new_member_ignores_former_members(seed: int, *, is_replaced: bool = True) -> None:
    """Send forged messages from a removed member to a new member that is replaying the log."""
    world = World(seed)
    # `serve` starts the nodes, and returns the name of the leader.
    leader = world.serve()
    send_entries_singly(world)
    former = next(name for name in world.names if name != leader)
    index = world.nodes[leader].raft.commit_index
    if is_replaced:
        replace_disk(world, leader, former)
    else:
        world.call_admin(leader, "member_remove", name=former)
    stop_replay(world, "n4", 1)
    assert not isinstance(world.join("n4", leader, learner=True), Code)
    node = world.nodes["n4"]
    for last, restarts in ((1, False), (index, False), (index, True)):
        stop_replay(world, "n4", last)
        if restarts:
            world.restart("n4")
        world.run(SECOND)
        assert send_forged_messages(world, world.rng)
        world.run(100 * MS)
        assert node.exit_error is None
        assert node.raft.term == world.nodes[leader].raft.term
        assert node.raft.log.last.index == last
    world.peer_filter = accept_all
    assert world.put("n4", b"k", b"v").ok


@pytest.mark.parametrize("is_replaced", [False, True])
def test_new_member_ignores_former_members_throughout_its_replay(is_replaced: bool) -> None:
    new_member_ignores_former_members(1, is_replaced=is_replaced)


def test_new_member_follows_leader_that_joined_after_it() -> None:
    world = World(seed=2)
    leader = world.serve()
    stop_replay(world, "n4", 1)
    world.join("n4", leader, learner=True)
    world.run(SECOND)
    world.join("n5", leader)
    world.run_until(lambda: "n5" in world.voters())
    assert world.call_admin(leader, "leader_transfer", name="n5") == {"leader": "n5"}
    world.peer_filter = accept_all
    world.run_until(lambda: world.is_serving("n4"))
