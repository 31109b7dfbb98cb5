"""A cluster grows from one node only if that node could not bootstrap a second cluster."""

from dkv.errors import Code
from dkv.limits import SECOND
from tests.support.simulator.plans import update_plan
from tests.support.simulator.world import World


def restart_first(world: World, *, bootstraps_alone: bool) -> None:
    world.crash("n1")
    world.start_node("n1", update_plan(world.nodes["n1"].plan, bootstraps_alone=bootstraps_alone))
    world.run(3 * SECOND)


def growth_needs_safe_options(seed: int) -> None:
    world = World(seed, names=("n1",))
    restart_first(world, bootstraps_alone=True)
    assert world.call_admin("n1", "member_list")["warnings"] == []
    for learner in (False, True):
        assert world.call_admin("n1", "member_add", name="n2", learner=learner) is Code.CANNOT_GROW

    restart_first(world, bootstraps_alone=False)
    assert not isinstance(world.call_admin("n1", "member_add", name="n2"), Code)
    world.create_joining_node("n2")
    restart_first(world, bootstraps_alone=True)
    world.start("n2")
    assert world.request_join("n2", "n1") is Code.CANNOT_GROW


def test_a_node_that_would_bootstrap_again_neither_invites_nor_admits_a_second_one() -> None:
    growth_needs_safe_options(1)


def test_a_cluster_that_has_grown_warns_under_any_leader_and_can_still_change() -> None:
    world = World(seed=1, names=("n1",))
    world.serve()
    world.join("n2", "n1")
    world.run_until(lambda: "n2" in world.voters())
    restart_first(world, bootstraps_alone=True)
    (logged,) = [line.message for line in world.nodes["n1"].log_lines if line.reason == "bootstrap"]
    for leader in ("n2", "n1"):
        world.call_admin("n1", "leader_transfer", name=leader)
        world.run(SECOND)
        assert world.call_admin(leader, "member_list")["warnings"] == [logged]
    assert not isinstance(world.call_admin("n1", "member_add", name="n3"), Code)
    restart_first(world, bootstraps_alone=False)
    assert world.call_admin("n2", "member_list")["warnings"] == []
