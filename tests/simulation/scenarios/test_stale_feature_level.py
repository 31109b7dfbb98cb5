"""A node that may not know the cluster's feature level sends clients to another node.

If it said `unsupported`, clients would give up their watches and locks whenever a member joins.
"""

from dkv.limits import SECOND
from dkv.messages.messages import AppendEntries
from tests.support.next_release import NEXT
from tests.support.simulator.world import World


def answers(world: World, node: str) -> set[str]:
    told = world.call(node, "watch"), world.call(node, "get", key=b"k", revision=0)
    return {outcome.code for outcome in told}


def test_a_node_that_joins_does_not_call_watches_unsupported() -> None:
    world = World(1)
    world.serve()
    world.create_joining_node("n4")
    world.start("n4")
    assert answers(world, "n4") == {"not_ready"}


def test_a_node_that_has_missed_an_upgrade_does_not_call_new_operations_unsupported() -> None:
    def code_at(node: str) -> str:
        return world.call_many(node, ("put_new", b"k", b"v"))[0].code

    world = World(1)
    for name in ("n1", "n2"):
        world.install(name, NEXT)
    world.call_admin(world.serve(), "leader_transfer", name="n1")
    world.run(SECOND)
    assert code_at("n2") == "unsupported"
    world.peer_filter = lambda _sender, to, msg: (to, type(msg)) != ("n2", AppendEntries)
    world.reinstall("n3", NEXT)
    world.run(3 * SECOND)
    assert (code_at("n1"), code_at("n2")) == ("ok", "not_ready")
    world.partition("n2")
    world.restart("n2")
    world.run(SECOND)
    assert code_at("n2") == "not_ready"
