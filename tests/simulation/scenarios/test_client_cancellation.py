"""Clean-up belongs to the client: it goes on wherever its caller is cancelled."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from dkv.limits import MS, SECOND
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World


async def _hold(kv: Any) -> None:
    async with kv.lock("free", ttl=600):
        await asyncio.sleep(0.001)


async def _lead(kv: Any) -> None:
    async with kv.election("free", ttl=600).lead("anna"):
        await asyncio.sleep(0.001)


async def _wait(kv: Any) -> None:
    await kv.lock("taken", ttl=600).acquire(timeout=0.002)


async def _lease(kv: Any) -> None:
    async with kv.lease(600):
        await asyncio.sleep(0.001)


async def _revoke(kv: Any) -> None:
    try:
        await kv.txn(then=[])
    finally:
        await kv.revoke(7)


async def _close(kv: Any) -> None:
    async with kv:
        await _hold(kv)


def _cancel_for_good(task: "asyncio.Future[None]") -> None:
    """Cancel a task at each `await` from now on, as a cancel scope of anyio does."""
    if task.cancel():
        task.get_loop().call_soon(_cancel_for_good, task)


@pytest.mark.parametrize("use", [_hold, _lead, _wait, _lease, _revoke, _close])
def test_nothing_is_left_whenever_a_task_is_cancelled(
    use: Callable[[Any], Awaitable[None]],
) -> None:
    world = World(seed=1, names=["n1"])
    world.serve()
    with ClientProcess(world, "ben") as ben:
        ben.run(ben.kv.lock("taken", ttl=600).acquire())
        before = ben.run(ben.kv.execute("leases"))[0][0][0]
        for after_us in range(100, SECOND, 700):
            if use is _revoke:
                ben.run(ben.kv.execute("grant", 7, 600_000))
            with ClientProcess(world, f"anna {after_us}") as anna:
                anna.run(anna.kv.put("session", "opened"))
                task = anna.start(use(anna.kv))
                world.run(after_us)
                anna.loop.call_soon(_cancel_for_good, task)
                anna.partition()  # so that the clean-up must be sent again
                world.run(MS)
                anna.heal()
                world.run(600 * MS)
                assert [row[0] for row in ben.run(ben.kv.execute("leases"))[0]] == [before]
                assert anna.engine.connections is (use is not _close)
            if not task.cancelled():
                return task.result()
    raise AssertionError("it never ends")


def test_a_cancelled_release_is_sent_again_and_close_waits_for_it() -> None:
    world = World(seed=1, names=["n1"])
    world.serve()
    with ClientProcess(world, "anna") as anna, ClientProcess(world, "ben") as ben:
        lock = anna.kv.lock("job", ttl=600)
        anna.run(lock.acquire())
        waiting = anna.start(anna.kv.lock("job", ttl=600).acquire())
        world.run(SECOND)
        anna.partition()
        release = anna.start(lock.release())
        world.run(MS)
        release.cancel()
        closing = anna.start(anna.kv.close())
        world.run(MS)
        anna.heal()
        anna.run(closing)
        assert ben.run(ben.kv.count("job/")) == 0
        world.run(SECOND)
        assert "closed" in str(waiting.exception())
