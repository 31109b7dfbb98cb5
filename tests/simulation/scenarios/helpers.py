"""Setup steps and checks that several scenarios share."""

from dkv.errors import Code, ExitCode, FatalError
from dkv.limits import SECOND, LogRetention
from tests.support.next_release import NEXT
from tests.support.simulator.plans import update_plan
from tests.support.simulator.world import World

SHORT_LOG = LogRetention(tail=4, entries=8, step=4)
PUT_NEW = ("put_new", b"new", b"v")


def put_values(world: World, at: str, values: int) -> None:
    for number in range(values):
        assert world.put(at, b"%03d" % (number % 20), b"%03d" % number * 10).ok


def check_convergence(world: World) -> None:
    """Check that all nodes serve, replicate a write, and have equal states."""
    world.run_until(world.is_serving)
    leader = world.leader() or ""
    assert world.put(leader, b"after", b"").ok
    commit = world.nodes[leader].raft.commit_index
    nodes = world.nodes.values()
    world.run_until(lambda: all(n.actors and n.state.applied_index >= commit for n in nodes))
    world.run(SECOND)
    states = [n.state for n in nodes]
    assert (
        len({(s.state_hash, s.id_sum, s.records.checksum(), len(s.key_index)) for s in states}) == 1
    )


def is_purged(world: World) -> bool:
    """Return whether all nodes have deleted what compaction allows, and committed that."""
    return all(
        node.disk.meta.purged_id == node.state.compacted_id  # type: ignore[union-attr]
        for node in world.nodes.values()
        if node.actors is not None
    )


def set_max_feature_level(world: World, name: str, level: int | None) -> None:
    """Set the option for the node's next start."""
    world.nodes[name].plan = update_plan(world.nodes[name].plan, max_feature_level=level)


def wait_for_upgrade(world: World) -> None:
    """Run until the cluster has the level of the next release, and serves."""
    world.run_until(lambda: world.feature_levels() == {NEXT.level} and world.is_serving())


def get_exit_code(world: World, name: str) -> ExitCode | None:
    ended = world.nodes[name].exit_error
    return ended.exit_code if isinstance(ended, FatalError) else None


def replace_disk(world: World, leader: str, lost: str, certificate: int = 0) -> None:
    """Remove the lost disk, and let a node of the same name join with another."""
    world.wipe(lost)
    assert not isinstance(world.call_admin(leader, "member_remove", name=lost), Code)
    assert not isinstance(world.call_admin(leader, "member_add", name=lost), Code)
    world.create_joining_node(lost, certificate)
    world.start(lost)
    assert not isinstance(world.request_join(lost, leader), Code)
    world.run_until(lambda: lost in world.voters())
    world.run(SECOND)
