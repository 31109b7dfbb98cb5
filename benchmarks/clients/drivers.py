"""The data and the operations of the workloads, and the drivers that measure one run of each.

A driver opens its own clients and closes them again, so a system has none while it is idle.
"""

import asyncio
import os
import random
import signal
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack
from functools import partial
from itertools import count, cycle, islice

from benchmarks.clients.interface import (
    AsyncStoreClient,
    KeyRange,
    Store,
    StoreClient,
    require,
)
from benchmarks.clients.timing import Meter, Trial, time_open_loop, time_tasks, time_threads
from benchmarks.harness.results import Run
from benchmarks.harness.workloads import VALUE_BYTES

_PRELOAD_BATCH_KEYS = 100
# Clients and nodes do background work for a moment after watches have been created.
_SETUP_S = 0.3


# -- data ----------------------------------------------------------------------------------------
_SMALL_VALUES = KeyRange(b"small/", 9_000, VALUE_BYTES)
_SHORT_LIST = KeyRange(b"short/", 1_000, VALUE_BYTES)
_LONG_LIST = KeyRange(b"long/", 100_000, 1024)  # About twice as much as dkv's value cache holds.
_UNLISTED = KeyRange(b"other/", 20_000, _LONG_LIST.value_bytes)
_VALUE = os.urandom(_SMALL_VALUES.value_bytes)
_LARGE_VALUE = os.urandom(100 * 1024)
_unused_keys = (b"own/%012d" % number for number in count())


def preload(client: StoreClient, keys: list[bytes], value_bytes: int) -> None:
    """Write random values in shuffled order, so that neighbouring keys are not stored together."""
    shuffled = iter(random.Random(0).sample(keys, len(keys)))
    while batch := list(islice(shuffled, _PRELOAD_BATCH_KEYS)):
        client.put_all({key: os.urandom(value_bytes) for key in batch})


def load_common_data(store: Store) -> None:
    with store.connect() as client:
        preload(client, _SMALL_VALUES.all_keys() + _SHORT_LIST.all_keys(), VALUE_BYTES)
    store.history.fill(_SMALL_VALUES.all_keys())


def load_long_list(store: Store) -> None:
    with store.connect() as client:
        preload(client, _LONG_LIST.all_keys() + _UNLISTED.all_keys(), _LONG_LIST.value_bytes)


# -- calls ---------------------------------------------------------------------------------------
class Caller:
    """The operations of one thread. Each checks its result."""

    def __init__(self, client: StoreClient) -> None:
        self._client = client
        self._own_key = next(_unused_keys)
        self._revision = 0

    def put(self) -> None:
        self._client.put(_SMALL_VALUES.random_key(), _VALUE)

    def get(self) -> None:
        value = self._client.get(_SMALL_VALUES.random_key())
        require(len(value) == VALUE_BYTES, "a get returned the wrong value")

    def compare_and_swap(self) -> None:
        self._revision = self._client.compare_and_swap(self._own_key, self._revision, _VALUE)

    def put_large(self) -> None:
        self._client.put(self._own_key, _LARGE_VALUE)

    def list_short(self) -> None:
        self._list(_SHORT_LIST)

    def list_long(self) -> None:
        self._list(_LONG_LIST)

    def lock(self) -> None:
        with self._client.lock(b"uncontended"):
            pass

    def _list(self, keys: KeyRange) -> None:
        require(self._client.read_range(keys) == keys.total_bytes, "a list is incomplete")


class AsyncCaller:
    """The operations of one task. Each checks its result."""

    def __init__(self, client: AsyncStoreClient) -> None:
        self._client = client

    async def put(self) -> None:
        await self._client.put(_SMALL_VALUES.random_key(), _VALUE)

    async def get(self) -> None:
        value = await self._client.get(_SMALL_VALUES.random_key())
        require(len(value) == VALUE_BYTES, "a get returned the wrong value")


def calls(operation: Callable[[Caller], None], trial: Trial, *, threads: int = 1) -> Run:
    """Repeat an operation in threads that share a blocking client."""
    with trial.store.connect() as client:
        return time_threads(trial, [partial(operation, Caller(client)) for _ in range(threads)])


async def async_calls(
    operation: Callable[[AsyncCaller], Awaitable[None]], trial: Trial, *, tasks: int
) -> Run:
    """Repeat an operation in tasks that share an asyncio client."""
    async with trial.store.connect_async() as client:
        steps = [partial(operation, AsyncCaller(client)) for _ in range(tasks)]
        return await time_tasks(trial, steps)


async def independent_gets(trial: Trial, *, clients: int) -> Run:
    """Repeat a get in clients with their own connections, which cannot batch their requests."""
    async with AsyncExitStack() as stack:
        connections = [
            await stack.enter_async_context(trial.store.connect_async()) for _ in range(clients)
        ]
        return await time_tasks(trial, [AsyncCaller(client).get for client in connections])


async def open_loop(trial: Trial, *, per_second: float) -> Run:
    """Send puts and gets at a fixed average rate each, however slowly they are answered."""
    async with trial.store.connect_async() as client:
        caller = AsyncCaller(client)
        steps = {"put": caller.put, "get": caller.get}
        return await time_open_loop(steps, per_second, trial.seconds)


# -- locks ---------------------------------------------------------------------------------------
async def handovers(trial: Trial, *, clients: int) -> Run:
    """Let clients compete for one lock. A step's latency includes its wait in the queue."""
    holders = 0

    async def take_turn(client: AsyncStoreClient) -> None:
        nonlocal holders
        async with client.lock(b"contended"):
            holders += 1
            await asyncio.sleep(0)
            require(holders == 1, "two clients held the lock at the same time")
            holders -= 1

    async with AsyncExitStack() as stack:
        steps = []
        for _ in range(clients):
            client = await stack.enter_async_context(trial.store.connect_async())
            steps.append(partial(take_turn, client))
        return await time_tasks(trial, steps)


# -- watches -------------------------------------------------------------------------------------
class _Deliveries:
    """Lets a writer wait until all watches of a key have received its event."""

    def __init__(self, watches_per_key: int) -> None:
        self._watches_per_key = watches_per_key
        self._missing: dict[bytes, int] = {}
        self._completed: dict[bytes, asyncio.Event] = {}

    async def put_and_wait(self, client: AsyncStoreClient, keys: Iterator[bytes]) -> None:
        key = next(keys)
        self._missing[key] = self._watches_per_key
        self._completed[key] = asyncio.Event()
        await client.put(key, _VALUE)
        await self._completed[key].wait()

    def on_event(self, key: bytes) -> None:
        require(self._missing.get(key), "a watch delivered an unexpected event")
        self._missing[key] -= 1
        if not self._missing[key]:
            self._completed[key].set()


async def events(
    trial: Trial,
    *,
    clients: int,
    keys: int,
    watches_per_client: int = 1,
    pause_s: float,
) -> Run:
    """Measure from the start of a put until it has returned and all its events have arrived.

    Args:
        trial: The run to measure.
        clients: The number of watching clients.
        keys: The number of keys, over which the watches are spread evenly.
        watches_per_client: The number of watches in each client.
        pause_s: The mean pause between the puts, so that a put cannot speed up the event of
            the previous one by carrying its commit index to the followers.
    """
    store = trial.store
    watched_keys = list(islice(_unused_keys, keys))
    next_keys = cycle(watched_keys)
    deliveries = _Deliveries(clients * watches_per_client // keys)
    async with AsyncExitStack() as stack:
        writer = await stack.enter_async_context(store.connect_async())
        for node in islice(cycle(store.watcher_nodes()), clients):
            watcher = await stack.enter_async_context(store.connect_async(node))
            own_keys = list(islice(next_keys, watches_per_client))
            await stack.enter_async_context(watcher.watch(own_keys, deliveries.on_event))
        await asyncio.sleep(_SETUP_S)
        step = partial(deliveries.put_and_wait, writer, cycle(watched_keys))
        return await time_tasks(trial, [step], pause_s)


# -- failover ------------------------------------------------------------------------------------
def failover(fault: signal.Signals, trial: Trial) -> Run:
    """Send a signal to the leader, and measure the time until a client has completed two puts.

    The second put exposes a client that goes back to the old leader, and a first put that the old
    leader completed before the signal took effect.
    """
    store = trial.store
    leader = store.leader()
    with store.connect() as client:
        put = partial(client.put_with_failover, b"failover", _VALUE)
        # A warm-up of random length makes the fault strike anywhere between two heartbeats.
        Meter(trial._replace(seconds=random.uniform(0.1, 0.2))).repeat(put)
        start_s = time.perf_counter()
        os.kill(store.pids[leader], fault)
        put()
        put()
        outage_ms = (time.perf_counter() - start_s) * 1000
    store.kill(leader)
    store.start(leader)
    return Run(outage_ms, [outage_ms])
