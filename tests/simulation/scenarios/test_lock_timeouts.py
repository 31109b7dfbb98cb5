"""An outage does not extend a lock's timeout to that of the client's requests."""

import pytest

from dkv._errors import Unavailable
from dkv._limits import SECOND
from dkv.recipes import AsyncSemaphore
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World


@pytest.mark.parametrize("kind", ["lock", "semaphore"])
def test_timeout_applies_during_an_outage(kind: str) -> None:
    world = World(1)
    world.serve()
    app = ClientProcess(world, "app")
    app.kv.timeout = 20
    holder, waiter, newcomer = (
        app.kv.lock("job", ttl=600) if kind == "lock" else AsyncSemaphore(app.kv, "job", 1, ttl=600)
        for _ in range(3)
    )
    permit = app.run(holder.acquire())
    waiting = app.start(waiter.acquire(2))
    world.run(SECOND)
    for name in world.nodes:
        world.crash(name)
    app.start(permit.release())
    world.run(SECOND)
    returning = app.start(holder.acquire(1))
    arriving = app.start(newcomer.acquire(1))
    world.run(5 * SECOND)
    assert waiting.result() is None
    assert returning.result() is None
    assert isinstance(arriving.exception(), Unavailable)
    app.kill()
