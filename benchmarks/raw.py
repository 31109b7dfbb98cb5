"""The `raw` table of `make bench`: puts and gets from the fastest client that each system has.

The systems that serve etcd's API also get Kubernetes' updates and lists.

A machine's speed varies from second to second, so single-client latency is measured in many short
rounds. Throughput needs long rounds that include the systems' periodic background work.
"""

import os
from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, Protocol

from benchmarks.harness.closed_loop import RunFailedError
from benchmarks.harness.costs import measure_costs
from benchmarks.harness.history import History, repeat_until_compacted
from benchmarks.harness.idle import IdleGuard
from benchmarks.harness.results import Metric, Row, Run, build_row
from benchmarks.harness.rounds import Contender, Plan, Settings, run_rounds
from benchmarks.harness.workloads import KEY_COUNT, RunResult, Workload, key
from benchmarks.systems.dkv import Dkv
from benchmarks.systems.etcd import Etcd, EtcdPort

_LATENCY = Plan(Metric.MEDIAN_MS, rounds=7, seconds=0.25)
_THROUGHPUT = Plan(Metric.PER_SECOND, rounds=3, seconds=2.0)
_WRITE_THROUGHPUT = _THROUGHPUT._replace(compacts=True)


class System(Protocol):
    """A three-node cluster under test, with its data in `directory`."""

    name: str
    directory: Path
    history: History

    @property
    def pids(self) -> list[int]: ...

    def clients(self, workload: Workload, /) -> list[str]:
        """Return the names of the load generators that can run this workload."""

    def version(self) -> str:
        """Return the system's version or commit."""

    def start(self) -> None:
        """Start the nodes and write all keys."""

    def run(self, client: str, workload: Workload, seconds: float, /) -> RunResult:
        """Run a workload with the load generator named `client`."""

    def close(self) -> None:
        """Kill the nodes."""


SYSTEMS: dict[str, Any] = {
    system_class.name: system_class for system_class in (Dkv, EtcdPort, Etcd)
}


def measure_run(system: System, client: str, workload: Workload, seconds: float) -> Run:
    """Run a workload once.

    Raises:
        RunFailedError: A request failed, or puts were acknowledged before they were durable.
    """
    result, costs = measure_costs(
        system.pids, system.directory, lambda: system.run(client, workload, seconds)
    )
    if result.errors:
        raise RunFailedError(f"{system.name}: {result.errors} requests failed in {workload.name}")
    is_sequential = workload.outstanding == 1
    # Sequential puts cannot share a disk flush, so a durable system needs at least one for each.
    needs_flush = is_sequential and workload.operation == "put"
    if needs_flush and costs.flushes is not None and costs.flushes < 1:
        raise RunFailedError(
            f"{system.name} flushed the disk {costs.flushes:.2f} times per put, so it acknowledges "
            "puts before they are durable; leave it out with --only"
        )
    value = median(result.latencies_ms) if is_sequential else result.per_second
    return Run(value, result.latencies_ms, costs.cpu_us, costs.client_cpu_us)


def measure_table(
    workloads: list[Workload], settings: Settings, directory: Path, versions: dict[str, str]
) -> Iterator[Row]:
    """Start the systems, add them to `versions`, and yield a row for each workload."""
    with ExitStack() as stack:
        systems = _start_systems(settings, directory, stack)
        versions.update({system.name: system.version() for system in systems})
        pids = {system.name: system.pids for system in systems}
        guard = IdleGuard(pids, settings.max_idle_cpu_percent, generator_pid=os.getpid())
        for workload in workloads:
            plan = _choose_plan(workload)
            seconds = settings.seconds or plan.seconds
            contenders = []
            for system in systems:
                if workload.operation == "list" and isinstance(system, Etcd):
                    system.preload_objects()
                for client in system.clients(workload):
                    run = partial(measure_run, system, client, workload, seconds)
                    if plan.compacts:
                        run = partial(repeat_until_compacted, system.history, run)
                    contenders.append(Contender(system.name, client, run))
            if contenders:
                series = run_rounds(contenders, settings.rounds or plan.rounds, guard)
                yield build_row(workload.name, workload.description, plan.metric, series)


def _choose_plan(workload: Workload) -> Plan:
    if workload.outstanding == 1:
        return _LATENCY
    return _THROUGHPUT if workload.operation == "get" else _WRITE_THROUGHPUT


def _start_systems(settings: Settings, directory: Path, stack: ExitStack) -> list[System]:
    """Start the systems that are installed, fill their history, and print what is missing."""
    systems: list[System] = []
    for name in settings.systems:
        system_class = SYSTEMS[name]
        missing = system_class.missing_packages()
        if missing:
            suffix = "" if system_class.can_run() else f"; skipping {name}"
            print(f"missing packages (install with `apt-get install {' '.join(missing)}`){suffix}")
        if system_class.can_run():
            system = system_class(directory / name, history_versions=settings.history_versions)
            stack.enter_context(closing(system)).start()
            system.history.fill([key(number) for number in range(KEY_COUNT)])
            systems.append(system)
    return systems
