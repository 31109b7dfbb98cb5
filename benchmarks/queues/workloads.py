"""One run of each kind of row, on any library."""

import asyncio
import os
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from statistics import median
from typing import Any, NamedTuple

from benchmarks.harness import machine
from benchmarks.queues.library import Library, Put, create_job

WARM_UP_S = 0.2
PUT_INTERVAL_S = 0.05
_POLL_INTERVAL_S = 0.02
_STALL_TIMEOUT_S = 60
_STATUS_CALLS = 5
_JOBS_PER_SLOT = 16  # For counting versions. The worker's start and end then hardly matter.


class Load(NamedTuple):
    """The parameters of a run.

    Attributes:
        clients: The number of workers, or of producers if there are none.
        slots: The jobs or calls that each has in progress.
        seconds: The duration of the measurement.
        backlog: The number of jobs with which `drain` begins.
        server_pids: The processes whose CPU time is measured.
    """

    clients: int
    slots: int
    seconds: float
    backlog: int
    server_pids: list[int]


class Result(NamedTuple):
    """A run's figure, its CPU time per job, and how many jobs of the backlog it has used."""

    value: float
    server_cpu_us: float | None = None
    client_cpu_us: float | None = None
    used_jobs: int = 0


async def drain(library: Library, load: Load) -> Result | None:
    """Measure the jobs per second that workers take. Return None if the backlog ran out."""

    def count_starts() -> int:
        return len(library.read_starts())

    all_slots = load.clients * load.slots
    usable_jobs = load.backlog - 2 * all_slots
    await library.prepare(load.backlog)
    async with _working(library, load):
        # Early workers take jobs while the others start, so those do not count as a warm-up.
        warm_jobs = min(count_starts() + 2 * all_slots, usable_jobs)
        await asyncio.sleep(WARM_UP_S)
        await _wait_until(lambda: count_starts() >= warm_jobs)
        result = await _measure_rate(count_starts, load, usable_jobs)
        if count_starts() >= usable_jobs:
            return None
    return result._replace(used_jobs=count_starts() + 2 * all_slots)


async def put(library: Library, load: Load) -> Result:
    """Measure the jobs per second that producers add, with one call for each."""
    added = 0
    is_over = False

    async def produce(add: Put) -> None:
        nonlocal added
        while not is_over:
            await add(create_job())
            added += 1

    await library.prepare(0)
    producers = [await library.create_producer(load.slots) for _ in range(load.clients)]
    async with asyncio.TaskGroup() as tasks:
        for add in producers * load.slots:
            tasks.create_task(produce(add))
        await asyncio.sleep(WARM_UP_S)
        result = await _measure_rate(lambda: added, load)
        is_over = True
    return result


async def latency(library: Library, load: Load) -> Result:
    """Measure the median milliseconds from the call of `put` to an idle worker's handler."""
    warm_up_jobs = round(WARM_UP_S / PUT_INTERVAL_S)
    job_count = warm_up_jobs + max(round(load.seconds / PUT_INTERVAL_S), 1)
    await library.prepare(0)
    add = await library.create_producer(1)
    async with _working(library, load):
        for _ in range(job_count):
            await asyncio.gather(add(create_job()), asyncio.sleep(PUT_INTERVAL_S))
        await _wait_until(lambda: len(library.read_starts()) >= job_count)
    starts = library.read_starts()[warm_up_jobs:]
    return Result(median(start.time_s - start.created_s for start in starts) * 1e3)


async def versions(library: Any, load: Load) -> Result:
    """Count the versions of history that a job of dkv leaves, from its put to its end."""
    job_count = _JOBS_PER_SLOT * load.clients * load.slots
    await library.prepare(job_count)
    async with _working(library, load):
        await _wait_until(lambda: len(library.read_starts()) >= job_count)
    return Result(await library.count_versions() / job_count)


async def status(library: Any, _load: Load) -> Result:
    """Measure the median milliseconds of dkv's `status`."""
    await library.prepare(0)
    durations_s = []
    for _ in range(_STATUS_CALLS):
        start_s = time.monotonic()
        await library.queue.status()
        durations_s.append(time.monotonic() - start_s)
    return Result(median(durations_s) * 1e3)


@asynccontextmanager
async def _working(library: Library, load: Load) -> AsyncIterator[None]:
    workers = await asyncio.gather(*map(library.create_worker, [load.slots] * load.clients))
    await asyncio.gather(*(worker.start() for worker in workers))
    yield
    await asyncio.gather(*(worker.stop() for worker in workers))


async def _measure_rate(
    count: Callable[[], int], load: Load, limit: float = float("inf")
) -> Result:
    """Measure how fast `count` grows, for `load.seconds` or until it has reached `limit`."""
    process_groups = [machine.with_descendants(pids) for pids in (load.server_pids, [os.getpid()])]

    async def sample() -> list[float]:
        # Jobs start in batches. Sampling right after one keeps them from skewing a short run.
        previous = count()
        await _wait_until(lambda: count() > previous or previous >= limit, interval_s=0.001)
        return [count(), time.monotonic(), *(machine.cpu_s(*pids) for pids in process_groups)]

    before = await sample()
    await asyncio.sleep(load.seconds)
    after = await sample()
    jobs, elapsed_s, *cpu_s = (new - old for old, new in zip(before, after, strict=True))
    return Result(jobs / elapsed_s, *(seconds * 1e6 / max(jobs, 1) for seconds in cpu_s))


async def _wait_until(condition: Callable[[], bool], interval_s: float = _POLL_INTERVAL_S) -> None:
    deadline_s = time.monotonic() + _STALL_TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline_s, "the queue has stalled"
        await asyncio.sleep(interval_s)
