"""Tests that the client releases locks and leases wherever the calling task is cancelled."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from dkv._limits import MS, SECOND
from dkv._protocol import ops
from dkv._protocol.results import LeaseStatus
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World


async def _hold_lock(kv: Any) -> None:
    async with kv.lock("free", ttl=600):
        await asyncio.sleep(0.001)


async def _lead_election(kv: Any) -> None:
    async with kv.election("free", ttl=600).lead("anna"):
        await asyncio.sleep(0.001)


async def _wait_for_lock(kv: Any) -> None:
    await kv.lock("taken", ttl=600).acquire(timeout=0.002)


async def _hold_lease(kv: Any) -> None:
    async with kv.lease(600):
        await asyncio.sleep(0.001)


async def _revoke(kv: Any) -> None:
    try:
        await kv.txn(then=[])
    finally:
        await kv.lease_revoke(7)


async def _close(kv: Any) -> None:
    async with kv:
        await _hold_lock(kv)


def _list_lease_ids(process: ClientProcess) -> list[int]:
    rows, _token = process.run(process.kv.execute(ops.Leases())).result
    return [LeaseStatus(*row).id for row in rows]


def _cancel_repeatedly(task: asyncio.Future[None]) -> None:
    """Cancel a task at each `await` from now on, as a cancel scope of anyio does."""
    if task.cancel():
        task.get_loop().call_soon(_cancel_repeatedly, task)


@pytest.mark.ci
@pytest.mark.parametrize(
    "action", [_hold_lock, _lead_election, _wait_for_lock, _hold_lease, _revoke, _close]
)
def test_cancellation_at_any_point_leaks_no_lease(
    action: Callable[[Any], Awaitable[None]],
) -> None:
    world = World(seed=1, names=["n1"])
    world.serve()
    with ClientProcess(world, "ben") as ben:
        ben.run(ben.kv.lock("taken", ttl=600).acquire())
        (bens_lease,) = _list_lease_ids(ben)
        for after_us in range(100, SECOND, 700):
            if action is _revoke:
                ben.run(ben.kv.execute(ops.LeaseGrant(7, 600_000)))
            with ClientProcess(world, f"anna {after_us}") as anna:
                # A client's first write also opens a session. Do that now, so that the cancellation
                # hits the action itself.
                anna.run(anna.kv.put("session", "opened"))
                task = anna.start(action(anna.kv))
                world.run(after_us)
                anna.loop.call_soon(_cancel_repeatedly, task)
                anna.partition()  # Force the client to retry its cleanup.
                world.run(MS)
                anna.heal()
                world.run(600 * MS)
                assert _list_lease_ids(ben) == [bens_lease]
                # In the simulator, `connections` is a flag for whether the client is open.
                assert anna.engine.connections is (action is not _close)
            if not task.cancelled():
                return task.result()
    raise AssertionError("the task never ran to completion")


def test_cancelled_release_is_retried_and_close_waits_for_it() -> None:
    world = World(seed=1, names=["n1"])
    world.serve()
    with ClientProcess(world, "anna") as anna, ClientProcess(world, "ben") as ben:
        lock = anna.kv.lock("job", ttl=600)
        permit = anna.run(lock.acquire())
        acquire_task = anna.start(anna.kv.lock("job", ttl=600).acquire())
        world.run(SECOND)
        anna.partition()
        release = anna.start(permit.release())
        world.run(MS)
        release.cancel()
        close_task = anna.start(anna.kv.close())
        world.run(MS)
        anna.heal()
        anna.run(close_task)
        assert ben.run(ben.kv.count("job/")) == 0
        world.run(SECOND)
        assert "closed" in str(acquire_task.exception())
