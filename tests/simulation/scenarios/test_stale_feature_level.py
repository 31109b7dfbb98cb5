"""Tests that a node that may not know the cluster's feature level redirects clients.

If such a node responded with `unsupported`, clients would abandon their watches and locks whenever
a member joins.
"""

import pytest

from dkv._limits import SECOND
from dkv._protocol.schema import RawOp
from dkv_actors.core.messages.messages import AppendEntries
from tests.support.compatibility.next_release import NEXT
from tests.support.protocol.requests import txn
from tests.support.simulator.world import World


def get_read_codes(world: World, node: str) -> set[str]:
    outcomes = world.call(node, "watch"), world.call(node, "get", key=b"k", revision=0)
    return {outcome.code for outcome in outcomes}


def test_joining_node_sends_watches_elsewhere() -> None:
    world = World(1)
    world.serve()
    world.create_joining_node("n4")
    world.start("n4")
    assert get_read_codes(world, "n4") == {"bootstrapping"}


# Only NEXT, a made-up future release, has the operation "put_new" and the target "size".
@pytest.mark.parametrize(
    "op",
    [("put_new", b"k", b"v"), (*txn(when=[("size", "=", 0, b"k")], name="read_txn"), True)],
    ids=["operation", "serializable transaction"],
)
def test_node_that_missed_upgrade_responds_not_ready_to_new_operations(op: RawOp) -> None:
    def try_new_operation(node: str) -> str:
        return world.call_many(node, op)[0].code

    world = World(1)
    for name in ("n1", "n2"):
        world.install(name, NEXT)
    world.call_admin(world.serve(), "leader_transfer", name="n1")
    world.run(SECOND)
    assert try_new_operation("n2") == "unsupported"
    world.peer_filter = lambda _sender, receiver, msg: (
        (receiver, type(msg)) != ("n2", AppendEntries)
    )
    world.reinstall("n3", NEXT)
    world.run(3 * SECOND)
    assert (try_new_operation("n1"), try_new_operation("n2")) == ("ok", "not_ready")
    world.partition("n2")
    world.restart("n2")
    world.run(SECOND)
    assert try_new_operation("n2") == "not_ready"
