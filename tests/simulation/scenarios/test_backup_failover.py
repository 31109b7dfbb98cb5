"""A backup stays on one node, but not on one that responds and cannot serve it."""

from dkv._limits import SECOND
from dkv._protocol import ops
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World


def test_backup_leaves_a_wiped_node() -> None:
    world = World(seed=1)
    world.serve()
    with ClientProcess(world, "agent") as agent:
        agent.run(agent.kv.execute(ops.Snapshot(since=1)))
        source = world.names[agent.engine.retries.nodes._backup_endpoint]
        world.partition(source)
        world.wipe(source)
        world.start(source)
        world.run(5 * SECOND)
        written = world.put(world.leader(), b"k", b"v")

        assert agent.run(agent.kv.execute(ops.Snapshot(since=1))).store_revision == written.revision
