"""Repeats operations in closed or open loops, and measures their latency and CPU time."""

import asyncio
import gc
import math
import random
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from statistics import mean, median
from typing import NamedTuple

from benchmarks.clients.interface import Store
from benchmarks.harness import machine
from benchmarks.harness.results import Metric, Run

Step = Callable[[], object]
AsyncStep = Callable[[], Awaitable[object]]
_WARMUP_S = 0.05


class Trial(NamedTuple):
    """The system to measure in one run, the metric to report, and the duration."""

    store: Store
    metric: Metric
    seconds: float


class Meter:
    """Measures the period from its creation until `finish` is called."""

    def __init__(self, trial: Trial) -> None:
        self._metric = trial.metric
        self._pids = machine.with_descendants(trial.store.pids.values())
        self._latencies_ms: list[float] = []
        self._nodes_before_s = machine.cpu_s(*self._pids)
        self._client_before_s = time.process_time()
        self._start_s = time.perf_counter()
        self._end_s = self._start_s + trial.seconds

    def repeat(self, step: Step) -> None:
        """Call `step` at least once, and then until the time is up."""
        while True:
            start_s = time.perf_counter()
            step()
            if self._record(start_s) >= self._end_s:
                return

    async def repeat_async(self, step: AsyncStep, pause_s: float) -> None:
        """Like `repeat`, with an untimed pause of `pause_s` on average before each step."""
        while True:
            if pause_s:
                # The jitter keeps the steps from falling into phase with a timer in the nodes.
                await asyncio.sleep(pause_s * random.uniform(0.5, 1.5))
            start_s = time.perf_counter()
            await step()
            if self._record(start_s) >= self._end_s:
                return

    def _record(self, start_s: float) -> float:
        """Record a step that has just completed, and return the current time."""
        now_s = time.perf_counter()
        self._latencies_ms.append((now_s - start_s) * 1000)
        return now_s

    def finish(self) -> Run:
        elapsed_s = time.perf_counter() - self._start_s
        nodes_s = machine.cpu_s(*self._pids) - self._nodes_before_s
        client_s = time.process_time() - self._client_before_s
        steps = len(self._latencies_ms)
        match self._metric:
            case Metric.MEDIAN_MS:
                value = median(self._latencies_ms)
            case Metric.MEAN_MS:
                value = mean(self._latencies_ms)
            case Metric.PER_SECOND:
                value = steps / elapsed_s
        return Run(value, self._latencies_ms, nodes_s * 1e6 / steps, client_s * 1e6 / steps)


def time_threads(trial: Trial, steps: Sequence[Step]) -> Run:
    """Repeat each step in a thread of its own, first to warm up and then to measure."""
    with ThreadPoolExecutor(len(steps)) as pool:
        for seconds in (_WARMUP_S, trial.seconds):
            meter = Meter(trial._replace(seconds=seconds))
            list(pool.map(meter.repeat, steps))
        return meter.finish()


async def time_tasks(trial: Trial, steps: Sequence[AsyncStep], pause_s: float = 0.0) -> Run:
    """Repeat each step in a task of its own, first to warm up and then to measure."""
    for seconds in (_WARMUP_S, trial.seconds):
        meter = Meter(trial._replace(seconds=seconds))
        await asyncio.gather(*[meter.repeat_async(step, pause_s) for step in steps])
    return meter.finish()


async def time_open_loop(steps: Mapping[str, AsyncStep], per_second: float, seconds: float) -> Run:
    """Start each step at random times, `per_second` on average, without waiting for earlier ones.

    Latency counts from the time at which a step was due, so a stall is not understated.
    """
    latencies_ms: dict[str, list[float]] = {name: [] for name in steps}

    async def run_step(name: str, due_s: float) -> None:
        await steps[name]()
        latencies_ms[name].append((time.perf_counter() - due_s) * 1000)

    async def schedule(name: str) -> None:
        due_s = start_s
        for _ in range(math.ceil(per_second * seconds)):
            due_s += random.expovariate(per_second)
            await asyncio.sleep(due_s - time.perf_counter())
            group.create_task(run_step(name, due_s))

    for step in steps.values():
        await step()  # The first call opens the connection.
    gc.disable()  # A garbage collection would be measured as the system's latency.
    try:
        start_s = time.perf_counter()
        async with asyncio.TaskGroup() as group:
            for name in steps:
                group.create_task(schedule(name))
    finally:
        gc.enable()
    return Run(math.nan, latencies_ms_by_operation=latencies_ms)
