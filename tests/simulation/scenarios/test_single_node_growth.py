"""Tests that a single node accepts more members only if it cannot bootstrap a second cluster.

`bootstraps_alone` means that the node's options would make it start a new single-node cluster if it
lost its data directory. With other members, that would be a split brain.
"""

from dkv._errors import Code
from dkv._limits import SECOND
from tests.support.simulator.node_specs import update_spec
from tests.support.simulator.world import World


def restart_first_node(world: World, *, bootstraps_alone: bool) -> None:
    world.crash("n1")
    world.start_node("n1", update_spec(world.nodes["n1"].spec, bootstraps_alone=bootstraps_alone))
    world.run(3 * SECOND)


def growth_needs_safe_options(seed: int) -> None:
    """Check that both `member_add` and `join` are rejected while `bootstraps_alone` is set."""
    world = World(seed, names=("n1",))
    restart_first_node(world, bootstraps_alone=True)
    assert world.call_admin("n1", "member_list").warnings == []
    for learner in (False, True):
        assert (
            world.call_admin("n1", "member_add", name="n2", learner=learner)
            is Code.SINGLE_NODE_MODE
        )

    restart_first_node(world, bootstraps_alone=False)
    assert not isinstance(world.call_admin("n1", "member_add", name="n2"), Code)
    world.create_joining_node("n2")
    restart_first_node(world, bootstraps_alone=True)
    world.start("n2")
    assert world.request_join("n2", "n1") is Code.SINGLE_NODE_MODE


def test_node_that_bootstraps_alone_rejects_second_member() -> None:
    growth_needs_safe_options(1)


def test_grown_cluster_warns_about_unsafe_options_but_allows_changes() -> None:
    world = World(seed=1, names=("n1",))
    world.serve()
    world.join("n2", "n1")
    world.run_until(lambda: "n2" in world.voters())
    restart_first_node(world, bootstraps_alone=True)
    (warning,) = [
        line.message for line in world.nodes["n1"].log_lines if line.reason == "single_node_mode"
    ]
    for leader in ("n2", "n1"):
        world.call_admin("n1", "leader_transfer", name=leader)
        world.run(SECOND)
        assert world.call_admin(leader, "member_list").warnings == [warning]
    assert not isinstance(world.call_admin("n1", "member_add", name="n3"), Code)
    restart_first_node(world, bootstraps_alone=False)
    assert world.call_admin("n2", "member_list").warnings == []
