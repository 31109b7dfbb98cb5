"""Setup steps and checks that several scenarios share."""

from dkv._errors import Code, ExitCode, FatalError
from dkv._limits import SECOND
from dkv_actors.core.raft.settings import LogRetention
from tests.support.compatibility.next_release import NEXT
from tests.support.simulator.node_specs import update_spec
from tests.support.simulator.world import HeldFrame, World

# Keep only about 4 to 8 Raft log entries, so that lagging members need snapshots.
SHORT_LOG = LogRetention(catch_up_entries=4, entries=8, step=4)
PUT_NEW = ("put_new", b"new", b"v")  # Only `NEXT`, a made-up future release, has this operation.


def put_values(world: World, node: str, count: int) -> None:
    """Execute `count` puts, spread over the keys "000" to "019"."""
    for number in range(count):
        assert world.put(node, b"%03d" % (number % 20), b"%03d" % number * 10).ok


def check_convergence(world: World) -> None:
    """Check that all nodes serve, replicate a write, and have equal states."""
    world.run_until(world.is_serving)
    leader = world.leader() or ""
    assert world.put(leader, b"after", b"").ok
    commit_index = world.nodes[leader].raft.commit_index
    nodes = world.nodes.values()
    world.run_until(
        lambda: all(node.actors and node.state.applied_index >= commit_index for node in nodes)
    )
    world.run(SECOND)
    states = [node.state for node in nodes]
    fingerprints = {
        (state.state_hash, state.id_sum, state.records.checksum(), len(state.key_index))
        for state in states
    }
    assert len(fingerprints) == 1


def is_purged(world: World) -> bool:
    """Return whether all running nodes have durably deleted all compacted versions."""
    return all(
        node.disk.meta.purged_id == node.state.compacted_id
        for node in world.nodes.values()
        if node.actors is not None
    )


def set_max_feature_level(world: World, name: str, level: int | None) -> None:
    """Set --feature-level-max for the node's next start."""
    world.nodes[name].spec = update_spec(world.nodes[name].spec, max_feature_level=level)


def wait_for_upgrade(world: World) -> None:
    """Run until the cluster serves at the next release's feature level."""
    world.run_until(lambda: world.feature_levels() == {NEXT.level} and world.is_serving())


def get_exit_code(world: World, name: str) -> ExitCode | None:
    """Return the code with which the node has exited, or None if it had no fatal error."""
    error = world.nodes[name].exit_error
    return error.exit_code if isinstance(error, FatalError) else None


def replace_disk(world: World, leader: str, wiped: str, certificate: int = 0) -> None:
    """Wipe and remove a member, and let it rejoin with a new disk.

    A nonzero `certificate` selects a later certificate, and thus a new key, for the member.
    """
    world.wipe(wiped)
    assert not isinstance(world.call_admin(leader, "member_remove", name=wiped), Code)
    assert not isinstance(world.call_admin(leader, "member_add", name=wiped), Code)
    world.create_joining_node(wiped, certificate)
    world.start(wiped)
    assert not isinstance(world.request_join(wiped, leader), Code)
    world.run_until(lambda: wiped in world.voters())
    world.run(SECOND)


def held_frames_to(world: World, name: str) -> list[HeldFrame]:
    """Return the frames for a node that `world.peer_filter` has withheld."""
    return [frame for frame in world.held_frames if frame.receiver == name]
