"""A node that replays the log never takes earlier permissions or members for the current ones."""

import pytest

from dkv.errors import Code
from dkv.limits import MS, SECOND
from dkv.messages.address import Local
from dkv.messages.messages import AppendEntries, Apply
from dkv.protocol.schema import Role
from dkv_actors.gateway.principal import ETCD_PORT, Principal
from tests.simulation.scenarios.helpers import replace_disk
from tests.simulation.scenarios.secured_world import (
    EVE,
    ROOT,
    SecuredWorld,
    is_revoked,
    parse_certificate,
)
from tests.support.simulator.forgery import send_forged_messages
from tests.support.simulator.plans import update_plan
from tests.support.simulator.world import World, accept_all

PORT = "port"
NODE = "n9"
LOCAL_REQUESTS = (
    (EVE, "get", {"key": b"secret", "serializable": True}),
    (EVE, "list", {"serializable": True}),
    (EVE, "watch", {"revision": 1}),
    (EVE, "tail", {"after": 1}),
    (EVE, "member_list", {}),
    (PORT, "access", {"serializable": True}),
    (NODE, "introduce", {}),
)


def verify_all(text: bytes, user: str, wall_s: int) -> Principal:
    if user == NODE:
        return Principal(NODE, Role.GUEST, wall_s + 1_000, is_node=True)
    return ETCD_PORT if user == PORT else parse_certificate(text, user, wall_s)


def send_entries_singly(world: World) -> None:
    """Let a test stop a replay at any entry."""
    for node in world.nodes.values():
        node.plan = update_plan(node.plan, max_append_bytes=1)
        node.raft.settings = node.plan.settings.raft


def cluster_with_a_secret() -> SecuredWorld:
    world = SecuredWorld(verify_all)
    send_entries_singly(world)
    assert world.do(ROOT, world.first, "put", key=b"secret", value=b"v").ok
    return world


def stop_replay(world: World, name: str, index: int) -> None:
    """Withhold the entries after `index` from a node."""

    def passes(_sender: str, receiver: str, message: object) -> bool:
        if receiver != name or not isinstance(message, AppendEntries):
            return True
        return not message.prev_index <= index < message.prev_index + len(message.entries)

    world.peer_filter = passes


def assert_not_served(world: SecuredWorld, name: str) -> None:
    for who, op, arguments in LOCAL_REQUESTS:
        assert world.present(who, name).ok
        assert world.do(who, name, op, **arguments).code == "not_ready", op
    assert world.do(EVE, name, "status").result["machine"]["state_hash"] is None


def assert_served(world: SecuredWorld, name: str) -> None:
    world.wait(4 * SECOND)
    world.present(ROOT, name)
    assert world.do(ROOT, name, "get", key=b"secret", serializable=True).item
    assert is_revoked(world.present(EVE, name))


def new_member_waits_for_permissions(_seed: int, *, replaces: bool = False) -> None:
    world = cluster_with_a_secret()
    name = world.follower if replaces else "n4"
    index = world.nodes[world.first].raft.commit_index
    world.revoke("eve")
    stop_replay(world, name, index)
    if replaces:
        replace_disk(world, world.first, name)
    else:
        world.join(name, world.first)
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
def test_a_new_member_waits_for_the_current_permissions_also_after_a_restart(
    replaces: bool,
) -> None:
    new_member_waits_for_permissions(0, replaces=replaces)


@pytest.mark.parametrize("was_down", [False, True])
def test_a_member_that_returns_waits_for_the_permissions_that_it_missed(was_down: bool) -> None:
    world = cluster_with_a_secret()
    world.wait(SECOND)
    stop_replay(world, world.follower, world.nodes[world.first].raft.commit_index)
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


def test_a_lone_survivor_serves_once_its_state_has_reached_its_log() -> None:
    world = cluster_with_a_secret()
    world.message_filter = lambda name, actor, message: (
        (name, actor, type(message)) != (world.follower, Local.MACHINE, Apply)
    )
    world.revoke("eve")
    world.wait(SECOND)
    for name in world.names:
        world.crash(name)
    world.lag()
    world.start(world.follower)
    world.wait(4 * SECOND)
    assert_not_served(world, world.follower)
    world.catch_up()
    assert_served(world, world.follower)


def new_member_ignores_former_members(seed: int, *, is_replaced: bool = True) -> None:
    world = World(seed)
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
        assert node.raft.tail.last.index == last
    world.peer_filter = accept_all
    assert world.put("n4", b"k", b"v").ok


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_new_member_ignores_former_members_throughout_its_replay(is_replaced: bool) -> None:
    new_member_ignores_former_members(1, is_replaced=is_replaced)


def test_a_new_member_follows_a_leader_that_joined_after_it() -> None:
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
