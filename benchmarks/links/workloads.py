"""The three workloads, each measured beside a second client that puts small values."""

import asyncio
import os
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import count

from benchmarks.clients.interface import in_background
from benchmarks.links.network import SlowNetwork
from benchmarks.links.plan import Figures, Settings, Topology
from benchmarks.links.stores import REQUEST_ERRORS, RETRY_INTERVAL_S, Put, Status, Store, retry

_LARGE_VALUE_BYTES = 1_500_000
_BULK_VALUE_BYTES = 32_000
_BULK_WRITERS = 64  # They keep enough bytes in flight to fill 100 Mbit/s at 150 ms.
_SMALL_VALUE_BYTES = 100
# Without a rest, the second client's packets alone could fill much of a slow link.
_SMALL_PUT_REST_S = 0.05
_STATUS_TIMEOUT_S = 2.0


class Workloads:
    """Runs workloads on one cluster, one after another."""

    def __init__(
        self, store: Store, network: SlowNetwork, topology: Topology, settings: Settings
    ) -> None:
        self._store = store
        self._network = network
        self._topology = topology
        self._settings = settings
        self._key_numbers = count()
        self._written_bytes = 0
        self._failed_puts = 0

    async def run(self, workload: str) -> tuple[Figures, bool]:
        """Return the figures of a workload, and whether it finished within the time limit.

        Raises:
            TimeoutError: The cluster did not get ready for the workload.
        """
        async with asyncio.timeout(self._settings.limit_s):
            await self._wait_for_all_members()
            if workload == "replacement":
                with self._network.bypassed():
                    await self._build_state()
            leader = await self._find_leader()
        match workload:
            case "large-put":
                return await self._measure(leader, partial(self._put, size=_LARGE_VALUE_BYTES))
            case "bulk-load":
                total_bytes = self._settings.bulk_s * self._replicated_bytes_per_s
                return await self._measure(leader, partial(self._load, total_bytes=total_bytes))
            case _:
                replace = partial(self._replace_follower, leader=leader)
                return await self._measure(leader, replace, state_bytes=self._written_bytes)

    @property
    def _replicated_bytes_per_s(self) -> float:
        """The rate of writes that fills the leader's link."""
        return self._topology.bytes_per_s / self._topology.followers

    async def _measure(
        self, leader: str, work: Callable[[Put], Awaitable[None]], state_bytes: int = 0
    ) -> tuple[Figures, bool]:
        async with self._store.connect(leader) as put, self._store.connect(leader) as second_put:
            async with asyncio.timeout(self._settings.limit_s):
                # The first put of a client also opens its connection and its session.
                await asyncio.gather(self._put(put), self._put(second_put))
            term_before = await self._fetch_highest_term()
            written_before = self._written_bytes
            failed_before = self._failed_puts
            sent_before = self._network.sent_bytes()
            pauses_s: list[float] = []
            duration_s = self._settings.limit_s
            is_finished = False
            async with in_background([self._put_small_values(second_put, pauses_s)]):
                with suppress(TimeoutError):
                    async with asyncio.timeout(self._settings.limit_s):
                        start_s = time.perf_counter()
                        await work(put)
                        duration_s = time.perf_counter() - start_s
                        # A quorum is enough for a response. What is still on its way to the other
                        # members, or queued a second time, also belongs to the workload.
                        await self._put(put)
                        await self._wait_for_all_members()
                        is_finished = True
            sent_bytes = self._network.sent_bytes() - sent_before
            written_bytes = self._written_bytes - written_before
        figures = Figures(
            duration_s=duration_s,
            longest_pause_s=max(pauses_s),
            new_terms=await self._fetch_highest_term() - term_before,
            sent_bytes=sent_bytes,
            needed_bytes=state_bytes + written_bytes * self._topology.followers,
            failed_puts=self._failed_puts - failed_before,
        )
        return figures, is_finished

    # -- writing ---------------------------------------------------------------------------------
    async def _put(self, put: Put, size: int = _SMALL_VALUE_BYTES) -> None:
        """Put a new key with a value that cannot be compressed, and repeat that if it fails."""
        key = b"key/%08d" % next(self._key_numbers)
        value = os.urandom(size)
        self._written_bytes += len(key) + size
        while True:
            try:
                await put(key, value)
                return
            except REQUEST_ERRORS:
                self._failed_puts += 1
                await asyncio.sleep(RETRY_INTERVAL_S)

    async def _put_small_values(self, put: Put, pauses_s: list[float]) -> None:
        while True:
            start_s = time.perf_counter()
            try:
                await self._put(put)
            finally:  # In a stuck cluster, the longest put is the one that is cancelled.
                pauses_s.append(time.perf_counter() - start_s)
            await asyncio.sleep(_SMALL_PUT_REST_S)

    async def _load(self, put: Put, total_bytes: float, bytes_per_s: float = float("inf")) -> None:
        """Put this many bytes, with many puts in flight, and at no more than this rate."""
        offsets = iter(range(0, round(total_bytes), _BULK_VALUE_BYTES))
        start_s = time.perf_counter()

        async def write() -> None:
            for offset in offsets:
                await asyncio.sleep(start_s + offset / bytes_per_s - time.perf_counter())
                await self._put(put, _BULK_VALUE_BYTES)

        await asyncio.gather(*[write() for _ in range(_BULK_WRITERS)])

    # -- replacing a member ----------------------------------------------------------------------
    async def _build_state(self) -> None:
        """Write until the state has its size, and a new member needs a snapshot to get it."""
        state_bytes = self._settings.state_s * self._topology.bytes_per_s
        leader = await self._find_leader()
        async with self._store.connect(leader) as put:
            await self._load(put, state_bytes - self._written_bytes)
        while not all(status.has_trimmed_log for status in (await self._fetch_statuses()).values()):
            await retry(partial(self._store.pad_log, leader))
        await self._wait_for_all_members()

    async def _replace_follower(self, put: Put, leader: str) -> None:
        follower = next(name for name in self._topology.names if name != leader)
        bytes_per_s = self._settings.write_share * self._replicated_bytes_per_s
        writes = self._load(put, self._settings.limit_s * bytes_per_s, bytes_per_s)
        async with in_background([writes]):
            await self._store.replace(follower, leader)

    # -- observing the members -------------------------------------------------------------------
    async def _wait_for_all_members(self) -> None:
        names = self._topology.names
        await asyncio.gather(*[retry(partial(self._store.read, name)) for name in names])

    async def _fetch_statuses(self) -> dict[str, Status]:
        """Return the status of each member that answers."""
        statuses = {}
        for name in self._topology.names:
            with suppress(TimeoutError, *REQUEST_ERRORS):
                statuses[name] = await asyncio.wait_for(self._store.status(name), _STATUS_TIMEOUT_S)
        return statuses

    async def _fetch_highest_term(self) -> int:
        return max(status.term for status in (await self._fetch_statuses()).values())

    async def _find_leader(self) -> str:
        while True:
            for name, status in (await self._fetch_statuses()).items():
                if status.is_leader:
                    return name
            await asyncio.sleep(RETRY_INTERVAL_S)
