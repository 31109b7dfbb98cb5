"""At the quota, producers are rejected, but the clients that free space can still work."""

import asyncio
from collections import defaultdict
from contextlib import suppress

import pytest

from dkv._limits import KIB, SECOND
from dkv.client import Code, Unavailable
from dkv.recipes import AsyncJob, AsyncSemaphore, AsyncWorkQueue
from dkv_actors.core.kv import quota
from dkv_actors.core.kv.retention import StorageLimits
from dkv_actors.core.messages.messages import DiskPressure
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.node_specs import update_spec
from tests.support.simulator.world import World


def create_world(*quotas: int) -> World:
    """Start one node for each quota."""
    world = World(seed=1, names=[f"n{number + 1}" for number in range(len(quotas))])
    for node, size in zip(world.nodes.values(), quotas, strict=True):
        node.spec = update_spec(node.spec, policy=StorageLimits(quota=size))
    world.serve()
    return world


@pytest.mark.ci
@pytest.mark.parametrize(
    ("job_bytes", "job_count", "delay"), [(0, 20, 0), (0, 20, 2), (40_000, 3, 2)]
)
def test_queue_drains_although_every_job_fails_once(
    monkeypatch: pytest.MonkeyPatch, job_bytes: int, job_count: int, delay: float
) -> None:
    monkeypatch.setattr(quota, "MIN_QUOTA_MARGIN_BYTES", 3 * KIB)  # Room for only a few claims.
    world = create_world(KIB)
    attempts = defaultdict(list)
    with ClientProcess(world, "app") as app:
        queue = AsyncWorkQueue(app.kv, "mail", retry_delay=delay)

        async def handle(job: AsyncJob) -> None:
            attempts[job.id].append(job.attempt)
            if job.attempt == 1:
                await job.retry()
                return
            # The acknowledgement shares a message with a put that is rejected.
            ack = asyncio.create_task(job.ack())
            put = asyncio.create_task(app.kv.put("other", ""))
            await ack
            with suppress(Unavailable):
                await put

        async def drain() -> None:
            await app.kv.txn(then=[queue.put_operation(bytes(job_bytes))] * job_count)
            async with queue.worker(handle, concurrency=2):
                while await queue.count():
                    await asyncio.sleep(1)

        app.run(drain(), 60 * SECOND)
    assert list(attempts.values()) == [[1, 2]] * job_count


def test_cleaner_is_elected_and_replicas_follow_the_leaders_quota() -> None:
    world = create_world(10 * KIB, 20 * KIB, 30 * KIB)
    with ClientProcess(world, "app") as app:

        async def clean_up() -> None:
            puts = [app.kv.put(f"data/{number}", bytes(10 * KIB)) for number in range(4)]
            *_, error = await asyncio.gather(*puts, return_exceptions=True)
            assert isinstance(error, Unavailable)
            assert (error.code, error.applied) == (Code.QUOTA_EXCEEDED, "no")
            assert "--quota" in str(error)
            async with (
                app.kv.lock("lock"),
                app.kv.election("election").lead("me"),
                AsyncSemaphore(app.kv, "semaphore", limit=2),
            ):
                await app.kv.delete_prefix("data/")
            await app.kv.put("again", "")

        app.run(clean_up())


def test_blocked_worker_logs_the_reason_once(caplog: pytest.LogCaptureFixture) -> None:
    world = create_world(0)
    with ClientProcess(world, "app") as app:
        queue = AsyncWorkQueue(app.kv, "mail")
        app.run(queue.put("job"))
        world.nodes["n1"].disk.pressure = DiskPressure.LOW
        world.run(SECOND)
        claim = app.start(queue.claim())
        world.run(3 * SECOND)
        (warning,) = [message for message in caplog.messages if "cannot claim" in message]
        assert "disk is full" in warning
        world.nodes["n1"].disk.pressure = DiskPressure.NONE
        assert app.run(claim).text == "job"
