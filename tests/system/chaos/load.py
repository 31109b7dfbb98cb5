"""The workload of a chaos run: clients that read and write a few keys and record a history.

In a history entry, "call" and "ret" are the invocation and return times, and "ret" is None without
a successful response. "out" is the value that was read, and "store" is the store's revision.
"""

import asyncio
import time
from collections import deque
from itertools import pairwise
from random import Random

from dkv.client import AsyncClient, ConditionFailed, Rejected, Uncertain, Written
from tests.support.waiting import async_wait_until
from tests.system.chaos.cluster import CLIENT_COUNT, ChaosCluster
from tests.system.chaos.history import HistoryEntry

KEY_COUNT = 25
WORKERS_PER_CLIENT = 6
# Some workers only read. Writers block at a partitioned node, and would miss its stale reads.
READERS_PER_CLIENT = 2
TIMEOUT_S = 2.5
# The throughput that is required before each fault, in acknowledged operations per second.
MIN_RATE = 200
_OPERATION_INTERVAL_S = 0.045
_RATE_WINDOW_US = 1_000_000
# "cap" is compare-and-put: a put that is conditional on the key's revision.
_OPERATIONS = ("get", "put", "cap", "delete")
_OPERATION_WEIGHTS = (30, 33, 26, 11)


def now_us() -> int:
    return time.monotonic_ns() // 1_000


class Load:
    """Runs the clients. Clients c1 and c2 use all nodes; the others are each pinned to one node.

    Attributes:
        history: Acknowledged operations, and writes with an unknown outcome.
        rejections: Operations that were definitely not applied.
    """

    def __init__(self, cluster: ChaosCluster, rng: Random) -> None:
        self._cluster = cluster
        self._rng = rng
        self.history: list[HistoryEntry] = []
        self.rejections: list[HistoryEntry] = []
        self._ack_times_us: deque[int] = deque()
        # The last known mod revision (`key_revision`) of each key, or 0 if the key was absent.
        self._last_seen_revisions: dict[str, int] = {}
        self._value_counter = 0
        self._running = True
        self._clients: list[AsyncClient] = []
        self._tasks: list[asyncio.Task[None]] = []

    # -- start and stop --------------------------------------------------------------------------
    async def start(self) -> None:
        pinned_nodes = self._rng.sample(self._cluster.names, 3)
        for number in range(1, CLIENT_COUNT + 1):
            nodes = pinned_nodes[number - 3 : number - 2] if number > 2 else []
            client = self._cluster.async_client(*nodes, principal=f"c{number}", timeout=TIMEOUT_S)
            self._clients.append(client)
            for worker in range(WORKERS_PER_CLIENT):
                worker_id = number * 100 + worker
                self._tasks.append(
                    asyncio.create_task(
                        self._run_worker(client, worker_id, worker < READERS_PER_CLIENT)
                    )
                )

    async def stop(self) -> None:
        self._running = False
        outcomes = await asyncio.gather(*self._tasks, return_exceptions=True)
        for client in self._clients:
            await client.close()
        for outcome in outcomes:
            if isinstance(outcome, BaseException):
                raise outcome

    # -- rates -----------------------------------------------------------------------------------
    def rate(self) -> int:
        """The number of operations acknowledged in the last second."""
        since = now_us() - _RATE_WINDOW_US
        while self._ack_times_us and self._ack_times_us[0] < since:
            self._ack_times_us.popleft()
        return len(self._ack_times_us)

    async def wait_for_throughput(self, wait_timeout_s: float = 60.0) -> int:
        """Wait until the throughput reaches `MIN_RATE`, and return the throughput."""

        def poll_rate() -> int | None:
            for task in self._tasks:
                if task.done():
                    # Propagate the exception of a crashed worker.
                    task.result()
            rate = self.rate()
            return rate if rate >= MIN_RATE else None

        return await async_wait_until(
            poll_rate, f"{MIN_RATE} operations per second", timeout_s=wait_timeout_s
        )

    def longest_write_gap_us(self, since_us: int) -> int:
        """The longest time since `since_us` without an acknowledged write, in microseconds."""
        ack_times = [
            entry["ret"]
            for entry in reversed(self.history)
            if entry["op"] != "get" and entry["ret"] is not None and entry["ret"] >= since_us
        ]
        times = sorted((since_us, *ack_times, now_us()))
        return max(later - before for before, later in pairwise(times))

    # -- an operation ----------------------------------------------------------------------------
    async def _run_worker(self, client: AsyncClient, worker_id: int, only_reads: bool) -> None:
        await asyncio.sleep(self._rng.random() * _OPERATION_INTERVAL_S)
        while self._running:
            start_s = time.monotonic()
            [op] = ("get",) if only_reads else self._rng.choices(_OPERATIONS, _OPERATION_WEIGHTS)
            key = f"k{self._rng.randrange(KEY_COUNT)}"
            if await self._execute(client, worker_id, op, key):
                self._ack_times_us.append(now_us())
            await asyncio.sleep(max(_OPERATION_INTERVAL_S - (time.monotonic() - start_s), 0))

    async def _execute(self, client: AsyncClient, worker_id: int, op: str, key: str) -> bool:
        """Execute and record one operation. Return whether it was acknowledged."""
        entry: HistoryEntry = {"client": worker_id, "op": op, "key": key, "ok": True}
        if op in ("put", "cap"):
            self._value_counter += 1
            entry["value"] = f"{worker_id}-{self._value_counter}"
        if op == "cap":
            entry["expected"] = self._last_seen_revisions.get(key, 0)
        entry["call"] = now_us()
        try:
            await getattr(self, f"_{op}")(client, entry)
        except ConditionFailed as error:
            entry |= {"ok": False, "revision": error.key_revision}
            self._last_seen_revisions[key] = error.key_revision
        except (Rejected, Uncertain) as error:
            self._record_failure(entry, error)
            return False
        entry["ret"] = now_us()
        self.history.append(entry)
        return True

    def _record_failure(self, entry: HistoryEntry, error: Rejected | Uncertain) -> None:
        """Record a failure. A read with an unknown outcome has no effect, and is omitted."""
        entry |= {"ret": None, "code": error.code.name.lower()}
        if isinstance(error, Rejected):
            self.rejections.append(entry)
        elif entry["op"] != "get":
            self.history.append(entry)

    async def _get(self, client: AsyncClient, entry: HistoryEntry) -> None:
        item = await client.get(entry["key"])
        entry["out"] = item.value.decode() if item and item.value is not None else None
        entry["revision"] = item.key_revision if item else 0
        self._last_seen_revisions[entry["key"]] = entry["revision"]

    async def _put(self, client: AsyncClient, entry: HistoryEntry) -> None:
        self._record_write(entry, await client.put(entry["key"], entry["value"]))

    async def _cap(self, client: AsyncClient, entry: HistoryEntry) -> None:
        self._record_write(
            entry, await client.put(entry["key"], entry["value"], expected=entry["expected"])
        )

    def _record_write(self, entry: HistoryEntry, result: Written) -> None:
        entry |= {"revision": result.key_revision, "store": result.revision}
        self._last_seen_revisions[entry["key"]] = result.key_revision

    async def _delete(self, client: AsyncClient, entry: HistoryEntry) -> None:
        revision = await client.execute("delete", entry["key"].encode())
        entry["found"] = revision > 0
        if revision:
            entry["revision"] = revision
        self._last_seen_revisions[entry["key"]] = 0
