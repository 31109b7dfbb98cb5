"""Each public call that holds or follows something can be cancelled wherever it waits.

Unlike in `cancellation.py`, requests overtake each other, as the protocol allows, and there is also
a cancellation point while each request is on its way.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import aclosing, contextmanager, suppress
from itertools import count
from typing import Any

import pytest

from dkv import AsyncClient
from dkv._limits import MS, SECOND
from dkv.recipes import (
    AsyncCache,
    AsyncDiscovery,
    AsyncLeaderTask,
    AsyncReadWriteLock,
    AsyncRegistration,
    AsyncScheduledTask,
    AsyncSemaphore,
    AsyncWorkQueue,
)
from tests.simulation.recipes.cancellation import Canceller
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World

_TTL_S = 600  # No lease expires, so expiry cannot hide a missing cleanup.


class _ReorderingLink:
    """Collects a client's requests for `delay_us`, and then delivers the newest first."""

    def __init__(self, world: World, client: ClientProcess) -> None:
        self.delay_us = 10 * MS
        self.on_send: Callable[[], None] = lambda: None
        self._world = world
        self._client = client
        self._requests: list[tuple[int, bytes]] = []
        self._deliver = client.engine.send
        client.engine.send = self._send

    def start_slow_write(self, delay_us: int) -> None:
        """Keep an unrelated write in flight, so that the session's window stays open."""
        self._client.start(self._client.kv.delete("unrelated", timeout=60))
        self._world.run(MS)
        self._world.at(self._world.now_us + delay_us, self._deliver, *self._requests.pop())
        self._world.run(self.delay_us)

    def _send(self, endpoint: int, frame: bytes) -> bool:
        if not self._requests:
            self._world.after(self.delay_us, self._deliver_newest)
        self._requests.append((endpoint, frame))
        self._client.loop.call_soon(self.on_send)
        return True

    def _deliver_newest(self) -> None:
        if self._requests:
            self._deliver(*self._requests.pop())
        if self._requests:
            self._world.after(MS, self._deliver_newest)


@contextmanager
def _simulate() -> Iterator[tuple[World, ClientProcess, _ReorderingLink]]:
    world = World(seed=1, names=["n1"], traced=False)
    world.serve()
    with ClientProcess(world, "anna") as client:
        client.run(AsyncWorkQueue(client.kv, "queue").put("job"))
        yield world, client, _ReorderingLink(world, client)


def _cancel_at(
    point: int, work: Awaitable[Any], client: ClientProcess, link: _ReorderingLink
) -> asyncio.Future[Any]:
    """Run `work` to its end, or cancel it at a point if it gets that far."""
    task = client.start(work)
    canceller = link.on_send = client.loop.around_task_step = Canceller(task, [point])
    with suppress(asyncio.CancelledError):
        client.run(task)
    assert task.cancelled() == bool(canceller.cancellations)
    return task


def _assert_nothing_is_held(world: World, client: ClientProcess) -> None:
    leases, _token = world.call("n1", "leases").result
    assert not leases
    assert not client.loop.tasks


async def _work(_argument: object = None) -> None:
    await asyncio.sleep(0.1)


async def _hold(resource: Any) -> None:
    async with resource:
        await _work()


async def _wait_behind_a_holder(lock: Any) -> None:
    async with lock.hold():
        assert not await lock.acquire(timeout=0.1)


async def _proclaim(kv: AsyncClient) -> None:
    async with kv.election("name", ttl=_TTL_S).lead("starting") as permit:
        await permit.proclaim("ready")


async def _claim(kv: AsyncClient) -> None:
    queue = AsyncWorkQueue(kv, "queue", ttl=_TTL_S)
    await (await queue.claim()).release()
    await (await queue.claim()).retry(0)
    await _hold(await queue.claim())
    assert not await queue.claim(timeout=0.1)


async def _register_without_waiting(kv: AsyncClient) -> None:
    await _hold(await AsyncRegistration(kv, "name", "host", ttl=_TTL_S).start(wait=False))


_HOLDERS: dict[str, Callable[[AsyncClient], Awaitable[None]]] = {
    "lease": lambda kv: _hold(kv.lease(_TTL_S)),
    "lock": lambda kv: _wait_behind_a_holder(kv.lock("name", ttl=_TTL_S)),
    "election": _proclaim,
    "semaphore": lambda kv: _wait_behind_a_holder(AsyncSemaphore(kv, "name", 1, ttl=_TTL_S)),
    "read_lock": lambda kv: _hold(AsyncReadWriteLock(kv, "name", ttl=_TTL_S).read()),
    "write_lock": lambda kv: _hold(AsyncReadWriteLock(kv, "name", ttl=_TTL_S).write()),
    "registration": lambda kv: _hold(AsyncRegistration(kv, "name", "host", ttl=_TTL_S)),
    "registration_without_waiting": _register_without_waiting,
    "leader_task": lambda kv: _hold(AsyncLeaderTask(kv, "name", _work, ttl=_TTL_S)),
    "scheduled_task": lambda kv: _hold(
        AsyncScheduledTask(kv, "name", _work, every=0.01, ttl=_TTL_S)
    ),
    "claim": _claim,
    "worker": lambda kv: _hold(AsyncWorkQueue(kv, "queue", ttl=_TTL_S).worker(_work)),
}


@pytest.mark.ci
@pytest.mark.parametrize("holder", _HOLDERS)
def test_cancelled_call_leaves_nothing_held(holder: str) -> None:
    for point in count():
        with _simulate() as (world, client, link):
            link.start_slow_write(700 * MS)
            task = _cancel_at(point, _HOLDERS[holder](client.kv), client, link)
            world.run(SECOND)
            _assert_nothing_is_held(world, client)
        if not task.cancelled():
            break
    assert point > 5


@pytest.mark.parametrize("pause_s", [0.4, 4, 12])
@pytest.mark.parametrize("is_cancelled", [True, False])
def test_timeout_while_the_node_is_paused_leaves_the_lock_free(
    pause_s: float, is_cancelled: bool
) -> None:
    async def try_lock() -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(0.1 if is_cancelled else None):
                if permit := await client.kv.lock("name", ttl=_TTL_S).acquire(timeout=0.2):
                    await permit.release()

    with _simulate() as (world, client, link):
        pause_us = int(pause_s * SECOND)
        link.start_slow_write(pause_us + 100 * MS)
        link.delay_us = pause_us
        client.run(try_lock(), within_us=101 * MS if is_cancelled else 3_500 * MS)
        link.delay_us = 0
        world.run(pause_us + SECOND)
        _assert_nothing_is_held(world, client)


def test_cancelled_acquire_delays_no_other_lock() -> None:
    """Otherwise the delayed calls time out too, and delay the next ones in turn."""

    async def try_lock(number: int) -> bool:
        await asyncio.sleep(number / 8)
        try:
            async with asyncio.timeout(0.25 if number == 10 else 1.1):
                permit = await client.kv.lock(f"lock{number}", ttl=_TTL_S).acquire()
        except TimeoutError:
            return False
        async with asyncio.timeout(1.1):
            await permit.release()
        return True

    async def find_failures() -> list[int]:
        results = await asyncio.gather(*map(try_lock, range(30)), return_exceptions=True)
        return [number for number, result in enumerate(results) if result is not True]

    with _simulate() as (world, client, _link):
        client.engine.reply_us = SECOND
        assert client.run(find_failures()) == [10]
        _assert_nothing_is_held(world, client)


def test_cleanup_does_not_wait_for_later_writes() -> None:
    with _simulate() as (world, client, link):
        for name, delay_us in (("first", 300 * MS), ("second", SECOND)):
            link.start_slow_write(delay_us)
            with pytest.raises(TimeoutError):
                client.run(asyncio.wait_for(client.kv.lock(name, ttl=_TTL_S).acquire(), 0.001))
            world.run(20 * MS)
        world.run(400 * MS)
        assert not client.run(client.kv.lock("first").holder())
        assert client.run(client.kv.lock("second").holder())


def test_cleanup_shares_no_message_with_an_ordinary_write() -> None:
    """Only a message's first call is checked for a barrier."""

    async def delete_and_cancel() -> None:
        acquire = asyncio.create_task(client.kv.lock("lock", ttl=_TTL_S).acquire())
        await asyncio.sleep(0.001)
        delete = asyncio.create_task(client.kv.delete("other"))
        acquire.cancel()
        await asyncio.wait([acquire, delete])

    with _simulate() as (world, client, link):
        link.start_slow_write(300 * MS)
        client.run(delete_and_cancel())
        world.run(SECOND)
        _assert_nothing_is_held(world, client)


def test_cancelled_claim_does_not_count_as_an_attempt() -> None:
    for point in count():
        with _simulate() as (world, client, link):
            items = client.run(client.kv.page("queue")).items
            link.start_slow_write(700 * MS)
            claim = AsyncWorkQueue(client.kv, "queue", ttl=_TTL_S).claim()
            if not _cancel_at(point, claim, client, link).cancelled():
                break
            world.run(SECOND)
            assert client.run(client.kv.page("queue")).items == items
    assert point > 3


def test_lease_can_be_granted_after_each_cancellation() -> None:
    async def grant_three_times() -> None:
        lease = client.kv.lease(_TTL_S)
        for _ in range(2):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(lease, 0.001)
        await _hold(lease)

    world = World(seed=1, names=["n1"])
    world.serve()
    with ClientProcess(world, "anna") as client:
        client.run(client.kv.put("session", "opened"))
        client.engine.reply_us = 100 * MS
        client.run(grant_three_times())
        _assert_nothing_is_held(world, client)


def _open_iterator(kind: str, client: ClientProcess) -> AsyncIterator[Any]:
    if kind == "watch":
        return client.kv.watch(prefix="name/", initial=True)
    if kind == "observe":
        return client.kv.election("name").observe()
    recipe = AsyncCache if kind == "cache" else AsyncDiscovery
    return client.run(recipe(client.kv, "name/", decode=bytes).start()).snapshots()


@pytest.mark.ci
@pytest.mark.parametrize("kind", ["watch", "observe", "cache", "discovery"])
def test_endless_iterator_continues_after_a_cancelled_wait(kind: str) -> None:
    async def publish(permit: Any) -> None:
        for value in ("2", "3"):
            await asyncio.sleep(0.2)
            await permit.proclaim(value)

    async def collect(iterator: AsyncIterator[Any], values: list[bytes]) -> None:
        while len(values) < 3:
            item = await anext(iterator)
            values += [item.value] if kind in ("watch", "observe") else item.values()

    for point in count():
        with _simulate() as (_world, client, link):
            permit = client.run(client.kv.election("name", ttl=_TTL_S).campaign("1"))
            iterator = _open_iterator(kind, client)
            client.start(publish(permit))
            values: list[bytes] = []
            task = _cancel_at(point, collect(iterator, values), client, link)
            client.run(collect(iterator, values))
            assert values == [b"1", b"2", b"3"]
        if not task.cancelled():
            break
    assert point > 5


@pytest.mark.parametrize("kind", ["watch", "observe"])
def test_cancelled_first_wait_leaves_no_error_of_a_past_outage(kind: str) -> None:
    with _simulate() as (world, client, _link):
        iterator = _open_iterator(kind, client)
        client.partition()
        with pytest.raises(TimeoutError):
            client.run(asyncio.wait_for(anext(iterator), 1))
        world.run(6 * SECOND)
        client.heal()
        client.run(anext(iterator))


@pytest.mark.parametrize("kind", ["observe", "cache"])
def test_endless_iterator_ends_when_it_is_closed(kind: str) -> None:
    async def read_and_close(iterator: Any) -> None:
        async with aclosing(iterator):
            await anext(iterator)
        assert [item async for item in iterator] == []

    with _simulate() as (_world, client, _link):
        client.run(read_and_close(_open_iterator(kind, client)))
