"""Tests that the real client leaves a frozen leader promptly, and applies its write only once."""

from random import Random

import pytest

from dkv._limits import MS, SECOND
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World


def check_frozen_leader(seed: int) -> None:
    """Freeze the leader just after it has replicated a write, whose response is still due."""
    world = World(seed, traced=False)
    leader = world.serve()
    followers = [name for name in world.names if name != leader]
    with ClientProcess(world, "app") as app:
        app.run(app.kv.put("warm-up", "v"))
        event = app.start(app.kv.watch("next").next())
        world.run(Random(seed).randint(100, 300) * MS)

        last_index = world.nodes[leader].raft.log.last.index
        write = app.start(app.kv.put("k", "v"))
        world.run_until(
            lambda: any(world.nodes[name].raft.log.last.index > last_index for name in followers)
        )
        world.pause(leader)
        world.run_until(lambda: any(world.nodes[name].is_leader for name in followers))
        assert not write.done()

        next_write = app.start(app.kv.put("next", "v"))
        world.run(150 * MS)
        assert write.done(), "the write still waits for the frozen leader"
        assert next_write.done()
        assert event.done(), "the watch still waits for the frozen leader"

        world.resume(leader)
        world.run(SECOND)
        versions = [app.run(app.kv.get(key)).version for key in ("k", "next")]
        assert versions == [1, 1], "a write was applied twice"


@pytest.mark.parametrize("seed", range(1, 4))
def test_client_follows_the_election(seed: int) -> None:
    check_frozen_leader(seed)
