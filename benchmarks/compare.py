"""`make bench`: both builds of dkv and its etcd port beside etcd, with the same guarantees.

    python -m benchmarks.compare [--rounds 5] [--seconds 2] [--works put@64 …]
        [--wait-rounds 20] [--wait-seconds 0.25] [--only dkv port etcd zookeeper]

All systems run, but only one is loaded at a time. Each round goes through all works, and each work
through all systems, in an order that changes with the round. The speed of a machine changes from
second to second, so one client's wait is measured in many short rounds. Rates need long ones, which
include the systems' periodic work.
"""

import argparse
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Protocol

from benchmarks.harness import cleanup, machine, results
from benchmarks.harness.closed_loop import Broken
from benchmarks.harness.costs import metered
from benchmarks.harness.machine import Unfit
from benchmarks.harness.processes import NotStarted
from benchmarks.harness.workloads import FURTHER_WORKS, KEYS, VALUE_BYTES, WORKS, Measured, Work
from benchmarks.systems.dkv import Dkv
from benchmarks.systems.etcd import Etcd, EtcdPort
from benchmarks.systems.zookeeper import ZooKeeper


class System(Protocol):
    """A system to measure: three nodes with data in `directory`, filled with the keys."""

    name: str
    directory: Path

    @property
    def pids(self) -> list[int]: ...

    def clients(self, work: Work, /) -> list[str]: ...
    def version(self) -> str: ...
    def start(self) -> None: ...
    def run(self, client: str, work: Work, seconds: float, /) -> Measured: ...
    def close(self) -> None: ...


KINDS: dict[str, Any] = {kind.name: kind for kind in (Dkv, EtcdPort, Etcd, ZooKeeper)}


def one_run(system: System, client: str, work: Work, seconds: float) -> results.Record:
    return metered(system.pids, system.directory, lambda: system.run(client, work, seconds))


class Comparison:
    """Rounds of works on running systems."""

    def __init__(self, systems: list[System]) -> None:
        self._systems = systems
        self.rounds: list[results.Round] = []
        self.failures: list[str] = []

    def run(self, works: list[Work], rounds: int, seconds: float) -> None:
        for number in range(rounds if works else 0):
            first = number % len(self._systems)
            order = self._systems[first:] + self._systems[:first]
            if number % 2 and len(order) > 2:  # so that none always follows the same one
                order.reverse()
            self.rounds.append({work.name: self._runs(order, work, seconds) for work in works})
            print(f"round {number + 1} of {rounds}: {' '.join(self.rounds[-1])}", flush=True)

    def _runs(self, order: list[System], work: Work, seconds: float) -> dict[str, results.Record]:
        found = {}
        for system in order:
            for client in system.clients(work):
                name = f"{system.name}/{client}"
                try:
                    found[name] = one_run(system, client, work, seconds)
                except (Broken, ValueError, OSError) as error:
                    self.failures.append(f"{work.name}, {name}: {error}")
                    print(self.failures[-1], file=sys.stderr)
        return found


def start_all(wanted: list[str], directory: Path, stack: ExitStack) -> list[System]:
    """Start the systems that are installed, and print what is missing."""
    systems: list[System] = []
    for name in wanted:
        kind = KINDS[name]
        missing = kind.absent()
        if missing:
            without = "" if kind.can_run() else f"; {name} is left out"
            print(f"absent: {', '.join(missing)} (apt-get install {' '.join(missing)}){without}")
        if not kind.can_run():
            continue
        system: System = kind(directory / name)
        stack.callback(system.close)
        try:
            system.start()
        except (NotStarted, Broken, OSError) as error:
            print(f"{name} is left out: {error}", file=sys.stderr)
            system.close()
            continue
        print(f"{name} {system.version()} is up", flush=True)
        systems.append(system)
    return systems


def report(measured: Comparison, facts: dict[str, Any]) -> dict[str, Any]:
    middle = results.medians(measured.rounds)
    others = [name for name in facts["versions"] if name not in results.BUILDS]
    return facts | {
        "kind": "compare",
        "unsynced": results.unsynced(middle),
        "medians": middle,
        "ratios": {other: results.ratios(measured.rounds, other) for other in others},
        "failures": measured.failures,
        "rounds": measured.rounds,
    }


def print_report(told: dict[str, Any]) -> None:
    print("\n" + results.table(told["medians"]) + "\n")
    if not told["machine"]["flushes_counted"]:
        print("this disk's flushes are not counted here: nobody is known to sync")
    for name in told["unsynced"]:
        print(f"{name} answers puts before the disk has them: it does not count")
    for failure in told["failures"]:
        print(f"failed: {failure}")
    for other, found in told["ratios"].items():
        print(results.ratio_table(found, other))
        print("For a wait and for p99, less is better. For a rate, more is better.")


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.compare")
    parser.add_argument("--rounds", type=int, default=5, help="for rates")
    parser.add_argument("--seconds", type=float, default=2.0, help="of each run for a rate")
    parser.add_argument("--wait-rounds", type=int, default=20, help="for one client's wait")
    parser.add_argument("--wait-seconds", type=float, default=0.25, help="of each run for a wait")
    parser.add_argument("--only", nargs="+", choices=KINDS, default=[*results.BUILDS, "etcd"])
    names = [work.name for work in (*WORKS, *FURTHER_WORKS)]
    parser.add_argument("--works", nargs="+", choices=names, default=names[: len(WORKS)])
    parser.add_argument("--out", type=Path, default=machine.ROOT / "build" / "bench.json")
    given = parser.parse_args()
    if min(given.rounds, given.seconds, given.wait_rounds, given.wait_seconds) <= 0:
        parser.error("rounds and seconds are above 0")
    return given


def main() -> None:
    given = arguments()
    works = [work for work in (*WORKS, *FURTHER_WORKS) if work.name in given.works]
    waits = [work for work in works if results.is_wait(work.name)]
    try:
        with ExitStack() as stack:
            directory = cleanup.scratch(stack)
            facts: dict[str, Any] = {
                "when": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
                "commit": machine.commit(),
                "machine": machine.facts(directory),
                "settings": {
                    "rounds": given.rounds,
                    "seconds": given.seconds,
                    "wait_rounds": given.wait_rounds,
                    "wait_seconds": given.wait_seconds,
                    "keys": KEYS,
                    "value_bytes": VALUE_BYTES,
                },
            }
            systems = start_all(given.only, directory, stack)
            if not systems:
                raise Unfit("no system is up: nothing to measure")
            facts["versions"] = {s.name: s.version() for s in systems}
            measured = Comparison(systems)
            measured.run(waits, given.wait_rounds, given.wait_seconds)
            measured.run([w for w in works if w not in waits], given.rounds, given.seconds)
            told = report(measured, facts)
    except Unfit as error:
        sys.exit(str(error))
    machine.save(given.out, told)
    print_report(told)


if __name__ == "__main__":
    cleanup.run(main)
