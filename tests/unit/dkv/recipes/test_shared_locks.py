"""Semaphores and read-write locks admit holders fairly, and report lost permits."""

import asyncio
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from queue import Queue
from typing import Any

import pytest

from dkv._errors import Code
from dkv._limits import MAX_TXN_KEYS
from dkv.client import (
    AsyncClient,
    AsyncWatch,
    BaseLock,
    Client,
    Invalid,
    LeaseLost,
    LockTimeout,
    Rejected,
    Uncertain,
)
from dkv.client._loop_driver import LoopDriver
from dkv.recipes import AsyncReadWriteLock, AsyncSemaphore, ReadWriteLock, Semaphore
from dkv.testing import MemoryCluster
from tests.support.client.memory_cluster import with_memory_cluster
from tests.support.waiting import WAIT_TIMEOUT_S, async_wait_until

HOLDERS = "app/a/.semaphore/holders/"
WAITERS = "app/a/.semaphore/waiters/"


async def enqueue(kv: AsyncClient, lock: Any) -> asyncio.Task[Any]:
    """Start to acquire a lock, and return once it has put a key."""
    async with kv.watch(prefix="app/", only="puts") as watch:
        task = asyncio.create_task(lock.acquire())
        await watch.next()
    return task


@with_memory_cluster
async def test_semaphore_admits_in_order_whoever_releases(kv: AsyncClient) -> None:
    semaphore = AsyncSemaphore(kv, "app/a", 3)
    tasks = [await enqueue(kv, semaphore) for _ in range(8)]
    tasks[4].cancel()
    await (await tasks[1]).release()
    await asyncio.gather((await tasks[3]).release(), (await tasks[2]).release())
    assert (await tasks[3]).token < (await tasks[5]).token < (await tasks[6]).token
    assert tasks[7].cancel()
    await asyncio.wait(tasks)
    await asyncio.gather(*(tasks[index].result().release() for index in (0, 5, 6)))
    assert not [lease async for lease in kv.leases()]


@with_memory_cluster
async def test_readers_share_but_do_not_overtake_a_writer(kv: AsyncClient) -> None:
    lock = AsyncReadWriteLock(kv, "app/a")
    writer = lock.write()
    async with lock.read(), lock.read():
        assert not await lock.read().locked()
        writing = await enqueue(kv, writer)
        assert not await lock.read().acquire(0)
        reading = [await enqueue(kv, lock.read()) for _ in range(2)]
        assert not writing.done()
    permit = await writing
    assert await kv.count("app/a/.rwlock/holders/") == 1
    await permit.release()
    assert permit.token < (await reading[0]).token < (await reading[1]).token


@with_memory_cluster
async def test_simultaneous_tries_fill_the_semaphore_exactly(kv: AsyncClient) -> None:
    permits = await asyncio.gather(*(AsyncSemaphore(kv, "app/a", 3).acquire(0) for _ in range(8)))
    assert sum(map(bool, permits)) == 3
    with pytest.raises(LockTimeout):
        async with AsyncSemaphore(kv, "app/a", 3, timeout=0.02):
            pass
    assert await kv.count("app/") == 3


@with_memory_cluster
async def test_other_names_and_kinds_are_independent(kv: AsyncClient) -> None:
    for name in ("app/a/holders", "app/a", "app/a/b"):
        assert await AsyncSemaphore(kv, name, 1).acquire(0)
        assert await AsyncReadWriteLock(kv, name).write().acquire(0)
        assert await kv.lock(name).acquire(0)


@with_memory_cluster
async def test_each_contender_applies_its_own_limit(
    kv: AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    assert await AsyncSemaphore(kv, "app/a", 2).acquire()
    assert await AsyncSemaphore(kv, "app/a", 2).acquire()
    assert "same limit" not in caplog.text
    assert not await AsyncSemaphore(kv, "app/a", 1).acquire(0)
    assert await AsyncSemaphore(kv, "app/a", 3).acquire(0)
    assert "has limit 1 here" in caplog.text
    assert await AsyncSemaphore(kv, "app/a", 4).acquire()
    assert "has limit 4 here" in caplog.text


@pytest.mark.ci
@pytest.mark.parametrize("change", ["delete", "detach"])
@with_memory_cluster
async def test_changed_key_loses_the_permit(kv: AsyncClient, change: str) -> None:
    losses: list[object] = []
    holder = await AsyncSemaphore(kv, "app/a", 1, on_lost=losses.append).acquire()
    waiting = await enqueue(kv, AsyncSemaphore(kv, "app/a", 1))
    assert await kv.txn([holder.held])
    [item] = (await kv.page(HOLDERS)).items
    await (kv.delete(item.key) if change == "delete" else kv.put(item.key, ""))
    assert (await waiting).token > holder.token
    assert not await kv.txn([holder.held])
    assert await async_wait_until(lambda: losses, "the loss is reported") == [holder]
    assert holder.lost.is_set()
    assert not holder.remaining


@with_memory_cluster
async def test_leaving_a_block_reports_a_loss(kv: AsyncClient) -> None:
    semaphore = AsyncSemaphore(kv, "app/a", 1)
    with pytest.raises(LeaseLost, match="before its block finished"):
        async with semaphore:
            await kv.delete_prefix(HOLDERS)
    with pytest.raises(KeyError, match="before its block finished"):  # noqa: PT012
        async with semaphore as permit:
            assert not permit.lost.is_set()
            await kv.delete_prefix(HOLDERS)
            raise KeyError


@with_memory_cluster
async def test_release_by_another_task_while_a_block_ends_is_no_loss(
    kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    txn = kv.txn

    async def let_release_overtake(*args: Any, **options: Any) -> Any:
        await asyncio.create_task(permit.release())
        return await txn(*args, **options)

    async with AsyncSemaphore(kv, "app/a", 1) as permit:
        monkeypatch.setattr(kv, "txn", let_release_overtake)
    assert not permit.lost.is_set()


@pytest.mark.ci
@with_memory_cluster
async def test_waiter_rejoins_after_losing_its_lease(kv: AsyncClient) -> None:
    async with AsyncSemaphore(kv, "app/a", 1):
        waiting = await enqueue(kv, AsyncSemaphore(kv, "app/a", 1))
        async with kv.watch(prefix=WAITERS, only="puts") as watch:
            await kv.lease_revoke((await kv.page(WAITERS)).items[0].lease)
            await watch.next()
    assert await waiting


@with_memory_cluster
async def test_compaction_hides_no_release(
    cluster: MemoryCluster, kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    holder = Semaphore(cluster.client(), "app/a", 1).acquire()
    watch = kv.watch

    def release_then_watch(*args: Any, **options: Any) -> AsyncWatch:
        if options["prefix"]:
            holder.release()
            cluster.client().put("later", "")
            cluster.compact()
        return watch(*args, **options)

    monkeypatch.setattr(kv, "watch", release_then_watch)
    assert await AsyncSemaphore(kv, "app/a", 1).acquire()


@with_memory_cluster
async def test_uncertain_put_leaks_no_permit(
    kv: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    txn = kv.txn

    async def lose_response(*args: Any, **options: Any) -> Any:
        outcome = await txn(*args, **options)
        if await kv.count(HOLDERS):
            monkeypatch.setattr(kv, "txn", txn)
            raise Uncertain(Code.TIMEOUT, "no response")
        return outcome

    monkeypatch.setattr(kv, "txn", lose_response)
    async with AsyncSemaphore(kv, "app/a", 2):
        assert kv.txn is txn
        assert await kv.count(HOLDERS) == 1


@with_memory_cluster
async def test_tasks_share_one_object(kv: AsyncClient) -> None:
    semaphore = AsyncSemaphore(kv, "app/a", 2)
    pair = asyncio.Barrier(2)

    async def work() -> None:
        async with semaphore.hold() as permit:
            await pair.wait()
            permit.check()
            assert await kv.count(HOLDERS) <= 2

    await asyncio.gather(*(work() for _ in range(6)))
    assert not await kv.count("app/")
    async with semaphore as permit:
        with pytest.raises(Invalid, match=r"lock\.hold"):
            async with semaphore:
                pass
        permit.check()
    assert not await kv.count("app/")


@pytest.mark.parametrize(
    "create",
    [
        pytest.param(lambda kv: kv.lock("a"), id="lock"),
        pytest.param(lambda kv: Semaphore(kv, "a", 1), id="semaphore"),
        pytest.param(lambda kv: ReadWriteLock(kv, "a").write(), id="writer"),
    ],
)
def test_only_its_permit_releases_a_shared_object(create: Callable[[Client], BaseLock]) -> None:
    with ThreadPoolExecutor(1) as pool, MemoryCluster() as cluster:
        kv = cluster.client()
        lock = create(kv)
        old = pool.submit(lock.acquire).result()
        old.release()
        with lock as permit:
            assert lock.acquire(0) is None
            old.release()
            with pytest.raises(LeaseLost, match="already released"), old:
                pytest.fail("entered the block of a released permit")
            with pytest.raises(Invalid, match=r"lock\.hold"), lock:
                pytest.fail("entered a second block")
            with pytest.raises(TypeError, match="remaining"):
                bool(permit.held)
            assert kv.txn([permit.held])
            assert not kv.txn([old.held])
        assert not lock.locked()


def test_threads_share_one_object() -> None:
    def work(_index: int) -> bool:
        with semaphore.hold() as permit:
            pair.wait(WAIT_TIMEOUT_S)
            return permit.remaining > 0 and kv.count(HOLDERS) <= 2

    with ThreadPoolExecutor(4) as pool, MemoryCluster() as cluster:
        kv = cluster.client()
        semaphore = Semaphore(kv, "app/a", 2)
        pair = threading.Barrier(2)
        assert all(pool.map(work, range(6)))
        assert not kv.count("app/")


def test_blocking_writer_loses_the_lock_when_cut_off() -> None:
    losses: Queue[object] = Queue()
    with MemoryCluster() as cluster:
        kv = cluster.client()
        writer = ReadWriteLock(kv, "a", on_lost=losses.put).write()
        reader = ReadWriteLock(cluster.client(), "a", timeout=0).read()
        with pytest.raises(LeaseLost), writer as permit:  # noqa: PT012
            with pytest.raises(LockTimeout), reader:
                pass
            cluster.disconnect(kv)
            cluster.advance(60)
            assert losses.get(timeout=WAIT_TIMEOUT_S) is permit
            assert reader.acquire().token > permit.token
            cluster.reconnect(kv)


@pytest.mark.parametrize(
    "option", [{"limit": 0}, {"limit": 1.5}, {"name": ""}, {"timeout": -1}, {"ttl": -1}]
)
@with_memory_cluster
async def test_invalid_arguments_are_rejected(kv: AsyncClient, option: dict[str, Any]) -> None:
    with pytest.raises(Invalid):
        AsyncSemaphore(kv, **{"name": "a", "limit": 1} | option)


@contextmanager
def count_traffic() -> Iterator[Counter[str]]:
    """Count the watch events that wake a task, and the requests apart from polls and renewals."""
    counts: Counter[str] = Counter()
    next_event = AsyncWatch._pop
    start_call = LoopDriver.start_call

    def count_event(watch: AsyncWatch) -> Any:
        counts["events"] += 1
        return next_event(watch)

    def count_request(driver: LoopDriver, request: Any, *args: Any, **options: Any) -> Any:
        counts["requests"] += request.op[0] not in ("watch", "lease_renew")
        return start_call(driver, request, *args, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(AsyncWatch, "_pop", count_event)
        patch.setattr(LoopDriver, "start_call", count_request)
        yield counts


@with_memory_cluster
async def test_acquiring_without_contention_takes_one_request(kv: AsyncClient) -> None:
    lock = AsyncReadWriteLock(kv, "app/a")
    for free in AsyncSemaphore(kv, "app/a", 2), lock.read(), lock.write():
        with count_traffic() as counts:
            permit = await free.acquire()
        assert counts["requests"] == 1
        await permit.release()


@pytest.mark.parametrize("timeout", [0, None])
@with_memory_cluster
async def test_keys_without_a_lease_keep_nobody_out(kv: AsyncClient, timeout: float | None) -> None:
    await kv.put(HOLDERS + "limit1-1", "")
    await kv.put(WAITERS + "1", "")
    assert await AsyncSemaphore(kv, "app/a", 1).acquire(timeout)


@pytest.mark.ci
@with_memory_cluster
async def test_writer_waits_for_more_readers_than_a_condition_can_count(kv: AsyncClient) -> None:
    lock = AsyncReadWriteLock(kv, "app/a")
    async with kv.lease(600) as lease, lock.read():
        readers = [f"app/a/.rwlock/holders/read-{n}" for n in range(MAX_TXN_KEYS)]
        await asyncio.gather(*(kv.put(key, "", lease=lease) for key in readers))
        assert not await lock.write().acquire(0.05)


@pytest.mark.ci
@pytest.mark.parametrize(
    ("create", "limit"),
    [
        pytest.param(lambda kv: kv.lock("app/a", ttl=600), 1, id="lock"),
        pytest.param(lambda kv: AsyncSemaphore(kv, "app/a", 20, ttl=600), 20, id="semaphore"),
        pytest.param(lambda kv: AsyncReadWriteLock(kv, "app/a", ttl=600).write(), 1, id="writers"),
    ],
)
@with_memory_cluster
async def test_release_wakes_few_of_200_waiters(
    kv: AsyncClient, create: Callable[[AsyncClient], Any], limit: int
) -> None:
    locks = [create(kv) for _ in range(limit + 200)]
    tasks = [await enqueue(kv, lock) for lock in locks]
    with count_traffic() as counts:
        for index in range(limit, len(locks)):
            assert not tasks[index].done()
            await (await tasks[index - 1]).release()
            await tasks[index]
    assert counts["events"] <= 2 * 200
    assert 0 < counts["requests"] <= 12 * 200


@with_memory_cluster
async def test_closing_the_client_removes_the_first_waiter(
    cluster: MemoryCluster, kv: AsyncClient
) -> None:
    lock = AsyncReadWriteLock(kv, "app/a")
    async with lock.read():
        async with cluster.async_client() as other:
            writing = await enqueue(kv, AsyncReadWriteLock(other, "app/a").write())
            await other.get("app/a")  # By now, the writer knows that it is first.
        with pytest.raises(Rejected):
            await writing
        assert not await lock.read().locked()


@with_memory_cluster
async def test_hold_takes_a_timeout(cluster: MemoryCluster, kv: AsyncClient) -> None:
    async with kv.lock("app/a").hold(timeout=0):
        with pytest.raises(LockTimeout, match="within 0s"):
            async with kv.lock("app/a").hold(timeout=0):
                pass
        with pytest.raises(LockTimeout, match="within 0s"), cluster.client().lock("app/a").hold(0):
            pass
