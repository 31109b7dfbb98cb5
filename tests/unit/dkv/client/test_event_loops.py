"""An `AsyncClient` that several event loops reach serves one, and rejects the others."""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, closing
from typing import Any

import pytest

from dkv.client import AsyncClient, Rejected
from dkv.client._engine.retries import RetryEngine
from dkv.recipes import AsyncCache, AsyncRegistration, AsyncSemaphore, AsyncWorkQueue
from dkv.testing import MemoryCluster

IN_USE = "in use by another event loop.*; create one client per loop"


@pytest.fixture
def kv() -> Iterator[AsyncClient]:
    with MemoryCluster() as cluster:
        kv = cluster.async_client(timeout=60)
        yield kv
        asyncio.run(kv.close())


def test_only_one_of_two_threads_takes_over_from_a_closed_loop(
    kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The second thread arrives in the middle of the first one's takeover."""
    asyncio.run(kv.add("n"))
    has_arrived = threading.Event()
    fail_all = RetryEngine.fail_all

    async def second() -> None:
        has_arrived.set()
        await kv.add("n")

    def start_second_thread(*args: Any) -> None:
        monkeypatch.undo()
        results.append(pool.submit(asyncio.run, second()))
        has_arrived.wait()
        fail_all(*args)

    async def first() -> None:
        assert await kv.add("n") == 2
        with pytest.raises(Rejected, match=IN_USE):
            await asyncio.wrap_future(results[0])

    results: list[Any] = []
    monkeypatch.setattr(RetryEngine, "fail_all", start_second_thread)
    with ThreadPoolExecutor(1) as pool:
        asyncio.run(first())


def test_stopped_loop_keeps_the_client_while_its_thread_may_resume_it(kv: AsyncClient) -> None:
    with closing(asyncio.new_event_loop()) as loop:
        with ThreadPoolExecutor(1) as pool:
            pool.submit(loop.run_until_complete, kv.add("n")).result()
            with pytest.raises(Rejected, match="has not closed yet"):
                asyncio.run(kv.add("n"))
            assert pool.submit(loop.run_until_complete, kv.add("n")).result() == 2
        assert asyncio.run(kv.add("n")) == 3


def test_loops_of_one_thread_can_take_turns(kv: AsyncClient) -> None:
    with closing(asyncio.new_event_loop()) as one, closing(asyncio.new_event_loop()) as other:
        assert [loop.run_until_complete(kv.add("n")) for loop in (one, other, one)] == [1, 2, 3]


@pytest.mark.ci
@pytest.mark.parametrize(
    "misuse",
    [
        "kv.close()",
        "kv._driver.create_task(asyncio.sleep(0))",
        "kv.add_connection_listener(print)",
        "watch.next()",
        "watch.batch()",
        "watch.close()",
        "lease.revoke()",
        "leader.release()",
        "leader.proclaim('v')",
        "permit.release()",
        "job.ack()",
        "job.retry()",
        "job.release()",
        "unstarted.start()",
        "cache.sync()",
        "cache.close()",
        "cache.wait_closed()",
        "registration.update('new')",
    ],
)
def test_rejected_loop_changes_nothing(kv: AsyncClient, misuse: str) -> None:
    async def expect_rejection(call: Callable[[], Awaitable[object]]) -> None:
        with pytest.raises(Rejected, match=IN_USE):
            await call()

    async def main() -> None:
        async with AsyncExitStack() as stack:
            enter = stack.enter_async_context
            queue = AsyncWorkQueue(kv, "jobs", ttl=600)
            await queue.put("job")
            job = await queue.claim()
            assert job
            lease = await enter(kv.lease(600))
            leader = await enter(kv.election("election", ttl=600).lead("v"))
            permit = await enter(AsyncSemaphore(kv, "semaphore", limit=1, ttl=600))
            cache = await enter(AsyncCache(kv, "web/", stale_after=600))
            unstarted = AsyncCache(kv, "web/")
            registration = await enter(AsyncRegistration(kv, "web", "old", ttl=600))
            await kv.put("k", "v")
            watch = await enter(kv.watch("k", initial=True))

            names = globals() | locals() | {"kv": kv}
            await asyncio.to_thread(asyncio.run, expect_rejection(lambda: eval(misuse, names)))

            assert [event.value for event in await watch.batch(0)] == [b"v"]
            assert all(holder.remaining for holder in (lease, leader, permit, job))
            assert await cache.sync()
            assert list(cache.values()) == [b"old"]
            assert registration.registered
            assert not unstarted.running
            await job.ack()

    asyncio.run(main())
