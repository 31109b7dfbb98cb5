"""`make bench`: compare dkv, natively and through its etcd port, with etcd and ZooKeeper.

    python -m benchmarks.compare [--rounds 5] [--seconds 2] [--works put@64 ...]
        [--wait-rounds 20] [--wait-seconds 0.25] [--only dkv port etcd zookeeper]

All systems run with the same durability guarantees, and only one is under load at a time. Each
round runs every workload on every system, in an order that changes between rounds. A machine's
speed varies from second to second, so single-client latency is measured in many short rounds.
Throughput needs long rounds that include the systems' periodic background work.
"""

import argparse
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Protocol

from benchmarks.harness import cleanup, machine, results
from benchmarks.harness.closed_loop import RunFailedError
from benchmarks.harness.costs import measure_costs
from benchmarks.harness.machine import SetupError
from benchmarks.harness.processes import StartupError
from benchmarks.harness.workloads import (
    KEY_COUNT,
    OPTIONAL_WORKLOADS,
    VALUE_BYTES,
    WORKLOADS,
    RunResult,
    Workload,
)
from benchmarks.systems.dkv import Dkv
from benchmarks.systems.etcd import Etcd, EtcdPort
from benchmarks.systems.zookeeper import ZooKeeper


class System(Protocol):
    """A three-node cluster under test, with its data in `directory`."""

    name: str
    directory: Path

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
    system_class.name: system_class for system_class in (Dkv, EtcdPort, Etcd, ZooKeeper)
}


def measure_run(system: System, client: str, workload: Workload, seconds: float) -> results.Metrics:
    return measure_costs(
        system.pids, system.directory, lambda: system.run(client, workload, seconds)
    )


class Comparison:
    """Runs rounds of workloads on several systems and collects the results."""

    def __init__(self, systems: list[System]) -> None:
        self._systems = systems
        self.rounds: list[results.Round] = []
        self.failures: list[str] = []

    def run(self, workloads: list[Workload], rounds: int, seconds: float) -> None:
        for number in range(rounds if workloads else 0):
            first = number % len(self._systems)
            order = self._systems[first:] + self._systems[:first]
            if number % 2 and len(order) > 2:  # Vary which system runs before which.
                order.reverse()
            self.rounds.append(
                {
                    workload.name: self._run_workload(order, workload, seconds)
                    for workload in workloads
                }
            )
            print(f"round {number + 1} of {rounds}: {' '.join(self.rounds[-1])}", flush=True)

    def _run_workload(
        self, order: list[System], workload: Workload, seconds: float
    ) -> dict[str, results.Metrics]:
        runs = {}
        for system in order:
            for client in system.clients(workload):
                name = f"{system.name}/{client}"
                try:
                    runs[name] = measure_run(system, client, workload, seconds)
                except (RunFailedError, ValueError, OSError) as error:
                    self.failures.append(f"{workload.name}, {name}: {error}")
                    print(self.failures[-1], file=sys.stderr)
        return runs


def start_systems(names: list[str], directory: Path, stack: ExitStack) -> list[System]:
    """Start the systems that are installed, and print what is missing."""
    systems: list[System] = []
    for name in names:
        system_class = SYSTEMS[name]
        missing = system_class.missing_packages()
        if missing:
            suffix = "" if system_class.can_run() else f"; skipping {name}"
            print(f"missing packages (install with `apt-get install {' '.join(missing)}`){suffix}")
        if not system_class.can_run():
            continue
        system: System = system_class(directory / name)
        stack.callback(system.close)
        try:
            system.start()
        except (StartupError, RunFailedError, OSError) as error:
            print(f"skipping {name}, which failed to start: {error}", file=sys.stderr)
            system.close()
            continue
        print(f"{name} {system.version()} is up", flush=True)
        systems.append(system)
    return systems


def build_report(comparison: Comparison, metadata: dict[str, Any]) -> dict[str, Any]:
    medians = results.compute_medians(comparison.rounds)
    baselines = [name for name in metadata["versions"] if name not in results.DKV_SYSTEMS]
    return metadata | {
        "kind": "compare",
        "unsynced": results.find_unsynced_systems(medians),
        "medians": medians,
        "ratios": {
            baseline: results.compute_ratios(comparison.rounds, baseline) for baseline in baselines
        },
        "failures": comparison.failures,
        "rounds": comparison.rounds,
    }


def print_report(report: dict[str, Any]) -> None:
    print("\n" + results.format_medians(report["medians"]) + "\n")
    if not report["machine"]["flushes_counted"]:
        print("this disk has no flush counter, so durability was not verified")
    for name in report["unsynced"]:
        print(f"{name} is excluded: it acknowledges puts before they are on disk")
    for failure in report["failures"]:
        print(f"failed: {failure}")
    for baseline, ratios in report["ratios"].items():
        print(results.format_ratios(ratios, baseline))
        print("Lower is better for latency and p99. Higher is better for throughput.")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.compare")
    parser.add_argument("--rounds", type=int, default=5, help="number of throughput rounds")
    parser.add_argument(
        "--seconds", type=float, default=2.0, help="duration of each throughput run, in seconds"
    )
    parser.add_argument("--wait-rounds", type=int, default=20, help="number of latency rounds")
    parser.add_argument(
        "--wait-seconds", type=float, default=0.25, help="duration of each latency run, in seconds"
    )
    parser.add_argument(
        "--only", nargs="+", choices=SYSTEMS, default=[*results.DKV_SYSTEMS, "etcd"]
    )
    names = [workload.name for workload in (*WORKLOADS, *OPTIONAL_WORKLOADS)]
    parser.add_argument("--works", nargs="+", choices=names, default=names[: len(WORKLOADS)])
    parser.add_argument("--out", type=Path, default=machine.ROOT / "build" / "bench.json")
    args = parser.parse_args()
    if min(args.rounds, args.seconds, args.wait_rounds, args.wait_seconds) <= 0:
        parser.error("rounds and seconds must be positive")
    return args


def main() -> None:
    args = parse_arguments()
    workloads = [
        workload for workload in (*WORKLOADS, *OPTIONAL_WORKLOADS) if workload.name in args.works
    ]
    latency_workloads = [
        workload for workload in workloads if results.is_latency_workload(workload.name)
    ]
    try:
        with ExitStack() as stack:
            directory = cleanup.create_scratch_directory(stack)
            metadata: dict[str, Any] = {
                "when": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
                "commit": machine.commit(),
                "machine": machine.describe(directory),
                "settings": {
                    "rounds": args.rounds,
                    "seconds": args.seconds,
                    "wait_rounds": args.wait_rounds,
                    "wait_seconds": args.wait_seconds,
                    "keys": KEY_COUNT,
                    "value_bytes": VALUE_BYTES,
                },
            }
            systems = start_systems(args.only, directory, stack)
            if not systems:
                raise SetupError("none of the systems to benchmark could be started")
            metadata["versions"] = {s.name: s.version() for s in systems}
            comparison = Comparison(systems)
            comparison.run(latency_workloads, args.wait_rounds, args.wait_seconds)
            comparison.run(
                [w for w in workloads if w not in latency_workloads], args.rounds, args.seconds
            )
            report = build_report(comparison, metadata)
    except SetupError as error:
        sys.exit(str(error))
    machine.save(args.out, report)
    print_report(report)


if __name__ == "__main__":
    cleanup.run(main)
