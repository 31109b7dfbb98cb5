"""Runs the workloads on each system in interleaved rounds."""

import asyncio
import inspect
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from pathlib import Path

from benchmarks.clients.delays import Delays, check_delays, create_delayed_store
from benchmarks.clients.dkv import DkvStore
from benchmarks.clients.drivers import load_common_data
from benchmarks.clients.etcd import EtcdStore
from benchmarks.clients.interface import Store
from benchmarks.clients.port import PortStore
from benchmarks.clients.timing import Trial
from benchmarks.clients.worker import Worker
from benchmarks.clients.workloads import ClientWorkload
from benchmarks.harness.history import repeat_until_compacted
from benchmarks.harness.idle import IdleGuard
from benchmarks.harness.results import Metric, Row, Run, Series, build_row
from benchmarks.harness.rounds import Contender, Settings, run_rounds
from tests.support.host.privileges import privileges

_STORES: dict[str, type[Store]] = {"dkv": DkvStore, "port": PortStore, "etcd": EtcdStore}
# All runs in a worker process share one event loop, because grpcio stays bound to the first.
_RUNNER = asyncio.Runner()


def find_stores(names: list[str]) -> dict[str, type[Store]]:
    """Return those of the named systems that can run these workloads, and print what is missing."""
    stores = {}
    for name, store_class in _STORES.items():
        if name not in names:
            continue
        if missing := store_class.missing_packages():
            print(f"skipping {name}; install it with `apt-get install {' '.join(missing)}`")
        else:
            stores[name] = store_class
    return stores


def measure_table(
    workloads: list[ClientWorkload],
    settings: Settings,
    directory: Path,
    versions: dict[str, str],
    delays: Delays | None = None,
) -> Iterator[Row]:
    """Start the systems, add them to `versions`, and yield the rows of each workload.

    The etcd port takes part only if there are `delays`. Without them, `raw` measures it.
    """
    names = [name for name in settings.systems if delays or name != "port"]
    with ExitStack() as stack:
        workers = []
        for name, store_class in find_stores(names).items():
            create = partial(store_class, history_versions=settings.history_versions)
            if delays:
                create = partial(create_delayed_store, create, delays)
                with privileges():
                    worker = stack.enter_context(closing(Worker(name, create, directory / name)))
                round_trip_ms = worker.call(partial(check_delays, delays, directory / name))
                print(f"  {name}: syncs are delayed, and a round trip takes {round_trip_ms:.2f} ms")
            else:
                worker = stack.enter_context(closing(Worker(name, create, directory / name)))
            worker.call(load_common_data)
            workers.append(worker)
            versions[name] = store_class.version()
        if workers:
            for workload in workloads:
                yield from _build_rows(workload, _measure(workload, workers, settings))


def _measure(workload: ClientWorkload, workers: list[Worker], settings: Settings) -> list[Series]:
    if workload.load:
        for worker in workers:
            worker.call(workload.load)
    seconds = settings.seconds or workload.plan.seconds
    drive = partial(_drive, workload, seconds)
    contenders = [
        Contender(worker.name, "python", partial(worker.call, drive, seconds)) for worker in workers
    ]
    pids = {worker.name: [worker.pid] for worker in workers}
    guard = IdleGuard(pids, settings.max_idle_cpu_percent)
    return run_rounds(contenders, settings.rounds or workload.plan.rounds, guard)


def _build_rows(workload: ClientWorkload, all_series: list[Series]) -> Iterator[Row]:
    """Yield the workload's row, or one for each operation of an open loop."""
    metric = workload.plan.metric
    if metric is not Metric.P99_MS:
        yield build_row(workload.name, workload.description, metric, all_series)
        return
    for operation in all_series[0].runs[0].latencies_ms_by_operation:
        pooled = [replace(series, runs=[series.pool_p99(operation)]) for series in all_series]
        yield build_row(f"{workload.name}/{operation}", workload.description, metric, pooled)


def _drive(workload: ClientWorkload, seconds: float, store: Store) -> Run:
    def measure() -> Run:
        result = workload.driver(Trial(store, workload.plan.metric, seconds))
        return _RUNNER.run(result) if inspect.iscoroutine(result) else result

    return repeat_until_compacted(store.history, measure) if workload.plan.compacts else measure()
