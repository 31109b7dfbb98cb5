"""Runs the workloads on dkv and etcd in interleaved rounds."""

from collections.abc import Awaitable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

from benchmarks.clients.dkv import DkvStore
from benchmarks.clients.drivers import load_common_data
from benchmarks.clients.etcd import EtcdStore
from benchmarks.clients.interface import Store
from benchmarks.clients.timing import Trial
from benchmarks.clients.worker import Worker
from benchmarks.clients.workloads import ClientWorkload
from benchmarks.harness.idle import IdleGuard
from benchmarks.harness.results import Row, Run, build_row
from benchmarks.harness.rounds import Contender, Settings, run_rounds

_STORES: dict[str, type[Store]] = {"dkv": DkvStore, "etcd": EtcdStore}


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
    workloads: list[ClientWorkload], settings: Settings, directory: Path, versions: dict[str, str]
) -> Iterator[Row]:
    """Start the systems, add them to `versions`, and yield a row for each workload."""
    with ExitStack() as stack:
        workers = []
        for name, store_class in find_stores(settings.systems).items():
            worker = stack.enter_context(closing(Worker(name, store_class, directory / name)))
            worker.call(load_common_data)
            workers.append(worker)
            versions[name] = store_class.version()
        if workers:
            for workload in workloads:
                yield _measure_row(workload, workers, settings)


def _measure_row(workload: ClientWorkload, workers: list[Worker], settings: Settings) -> Row:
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
    series = run_rounds(contenders, settings.rounds or workload.plan.rounds, guard)
    return build_row(workload.name, workload.description, workload.plan.metric, series)


def _drive(workload: ClientWorkload, seconds: float, store: Store) -> Run | Awaitable[Run]:
    return workload.driver(Trial(store, workload.plan.metric, seconds))
