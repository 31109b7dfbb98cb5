"""What a node logs about whether it serves clients."""

from dkv.limits import SECOND
from tests.harness.world import World


def lines(world: World, name: str, reason: str) -> list[str]:
    return [say.message for say in world.nodes[name].said if say.reason == reason]


def test_one_node_of_three_logs_which_members_it_misses_and_not_that_it_serves() -> None:
    world = World(seed=3)
    world.serve()
    world.run(5 * SECOND)  # until the disks of all nodes have the opening of the cluster
    for name in world.names:
        world.crash(name)
    for node in world.nodes.values():
        node.said.clear()
    world.restart("n1")
    world.run(60 * SECOND)
    assert lines(world, "n1", "open") == []
    waiting = lines(world, "n1", "waiting")
    assert 3 <= len(waiting) <= 5, "again and again, at growing intervals"
    assert all("it knows no leader and hears nothing of n2, n3" in words for words in waiting)
    world.restart("n2")
    world.run_until(world.is_serving)
    world.run(SECOND)
    assert lines(world, "n1", "open") == ["the cluster serves clients"]
    world.run(60 * SECOND)
    assert len(lines(world, "n1", "waiting")) <= len(waiting) + 1


def test_a_change_of_leader_is_not_logged_as_an_interruption() -> None:
    world = World(seed=4)
    leader = world.serve()
    world.run(SECOND)
    world.crash(leader)
    world.run(10 * SECOND)
    for name in world.running():
        assert lines(world, name, "open") == ["the cluster serves clients"]
        assert lines(world, name, "waiting") == []
