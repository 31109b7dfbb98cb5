"""A cache notices that it is behind even though its connections stay open."""

from collections.abc import Callable

import pytest

from dkv._limits import SECOND
from dkv.recipes import AsyncCache
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World

_NAMES = ["n1", "n2", "n3"]


@pytest.mark.parametrize("fault", [World.pause, World.partition])
@pytest.mark.parametrize("victim", _NAMES)
def test_is_stale_or_current_when_a_node_falls_silent(
    victim: str, fault: Callable[[World, str], None]
) -> None:
    world = World(seed=1, names=_NAMES, traced=False)
    world.serve()
    others = [name for name in _NAMES if name != victim]
    with ClientProcess(world, "anna") as anna:
        cache = anna.run(AsyncCache(anna.kv, "config/", stale_after=1).start())
        fault(world, victim)
        world.run_until(lambda: world.leader() in others and world.is_serving(*others))
        world.put(world.leader(), b"config/a", b"1")
        world.run(SECOND)
        world.run_until(lambda: not cache.stale)
        assert cache == {"a": b"1"}

        fault(world, others[0])
        world.run(SECOND)
        assert cache.stale
        assert cache == {"a": b"1"}
