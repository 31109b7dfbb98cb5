"""Runs the scenario on one store after the other, and prints and saves the results."""

import argparse
import sys
from contextlib import ExitStack, closing
from dataclasses import asdict
from pathlib import Path

import pytest

from benchmarks.api_server.load import Size
from benchmarks.api_server.scenario import Phase, Scenario
from benchmarks.api_server.stores import STORES
from benchmarks.harness import cleanup, machine
from benchmarks.harness.closed_loop import RunFailedError
from benchmarks.harness.processes import StartupError
from benchmarks.harness.results import format_markdown, format_number
from tests.support.etcd.programs import require_etcd

_COLUMNS = ("Duration (s)", "CPU (s)", "Memory (MiB)", "p99 (ms)", "Requests", "Failed", "Events")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.api_server",
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
    parser.add_argument("--nodes", type=int, default=1_000, help="Nodes, each with a Lease")
    parser.add_argument("--pods", type=int, default=20_000, help="Pods")
    parser.add_argument("--watchers", type=int, default=100, help="Nodes that watch their Pods")
    parser.add_argument("--seconds", type=float, default=30, help="steady traffic in each phase")
    parser.add_argument("--only", nargs="+", choices=STORES, default=list(STORES), help="stores")
    parser.add_argument(
        "--out",
        type=Path,
        default=machine.ROOT / "build" / "api-server.json",
        help="the JSON report",
    )
    args = parser.parse_args()
    if not 0 < args.watchers <= args.nodes <= args.pods or args.seconds <= 0:
        parser.error("the options must be positive, with --watchers <= --nodes <= --pods")
    return args


def format_row(store: str, phase: Phase) -> list[str]:
    measurements = (phase.seconds, phase.cpu_s, phase.memory_mib, phase.p99_ms)
    counts = (phase.requests, phase.failures, phase.events)
    return [phase.name, store, *map(format_number, measurements), *(f"{n:,}" for n in counts)]


def format_report(results: dict[str, list[Phase]]) -> str:
    """Format the phases of the stores as Markdown."""
    rows = [
        format_row(store, phase)
        for phases in zip(*results.values(), strict=True)
        for store, phase in zip(results, phases, strict=True)
    ]
    cpu_s = {store: sum(phase.cpu_s for phase in phases) for store, phases in results.items()}
    totals = ", ".join(f"{store} {format_number(total)} s" for store, total in cpu_s.items())
    if cpu_s.keys() == STORES.keys():
        totals += f", a cost ratio of {cpu_s['dkv'] / cpu_s['etcd']:.2f}"
    table = format_markdown(["Phase", "Store", *_COLUMNS], rows)
    return f"{table}\n\nNo event was lost. Total CPU time: {totals}."


def measure(store: str, size: Size, seconds: float, directory: Path) -> list[Phase]:
    scenario = Scenario(STORES[store](directory / "store"), directory)
    results = []
    with closing(scenario.run(size, seconds)) as phases:
        for phase in phases:
            print(" | ".join(format_row(store, phase)), flush=True)
            results.append(phase)
    return results


def compare(args: argparse.Namespace, directory: Path) -> None:
    if "etcd" in args.only:
        require_etcd("etcd")
    size = Size(args.nodes, args.pods, args.watchers)
    report = {
        "machine": machine.describe(directory),
        "versions": {store: STORES[store].version() for store in args.only},
        "size": size._asdict(),
    }
    results = {store: measure(store, size, args.seconds, directory / store) for store in args.only}
    report["phases"] = {store: list(map(asdict, phases)) for store, phases in results.items()}
    machine.save(args.out, report)
    print(f"\n{format_report(results)}\n\nsaved {args.out}")


def main() -> None:
    args = parse_arguments()
    try:
        with ExitStack() as stack:
            compare(args, cleanup.create_scratch_directory(stack))
    # The tests' helpers report a missing program by skipping.
    except (machine.SetupError, StartupError, RunFailedError, pytest.skip.Exception) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    cleanup.run(main)
