"""A node that may not know the cluster's feature level sends clients to another node.

If it said `unsupported`, clients would give up their watches and locks whenever a member joins.
"""

from dkv.letters.messages import Append
from dkv.limits import SECOND
from dkv.release import FIRST_LEVEL, THIS, Release
from tests.harness.world import World


def answers(world: World, node: str) -> set[str]:
    told = world.call(node, "watch"), world.call(node, "get", key=b"k", revision=0)
    return {outcome.code for outcome in told}


def test_a_node_that_joins_does_not_call_watches_unsupported() -> None:
    world = World(1)
    world.serve()
    world.newcomer("n4")
    world.start("n4")
    assert answers(world, "n4") == {"not_ready"}


def test_a_node_that_has_missed_an_upgrade_does_not_call_watches_unsupported() -> None:
    world = World(1)
    world.install("n3", Release(FIRST_LEVEL, "0.2.0"))
    world.manage(world.serve(), "leader_transfer", name="n1")
    world.run(SECOND)
    assert answers(world, "n2") == {"unsupported"}
    world.peer_filter = lambda _sender, to, letter: (to, type(letter)) != ("n2", Append)
    world.reinstall("n3", THIS)
    world.run(3 * SECOND)
    assert (answers(world, "n1"), answers(world, "n2")) == ({"ok"}, {"not_ready"})
    world.cut("n2")
    world.restart("n2")
    world.run(SECOND)
    assert answers(world, "n2") == {"not_ready"}
