"""`make mutants`: search for a seed with which each mutant fails for its recorded reason.

python -m tests.simulation.mutants [NAME ...]

NAME ...        only these mutants
--new-reason    accept and record another failure than the one in detections.json; review the diff
--control 100   run that many seeds of each profile without a bug: all must pass
--wide 100      use the general randomized simulation instead of each mutant's profile
--show NAME     print a minimal script that detects this mutant

A mutant is a deliberate bug, made of edits to the source, that a simulation must detect. Its
profile selects the workload and faults of that simulation. A `Focus` is a profile that runs client
applications instead of a generated script.
"""

import argparse
import logging
import os
import sys
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor, as_completed
from functools import partial
from typing import NamedTuple

from rich.console import Console
from rich.markup import escape
from rich.progress import Progress
from rich.table import Table

from tests.simulation.mutants import MAX_SEEDS, apply_mutant
from tests.simulation.mutants.catalogue import BY_NAME
from tests.simulation.mutants.detections import Detection, read_detections, write_detections
from tests.simulation.mutants.runner import run_mutant, run_mutant_wide, run_profile
from tests.support.simulator.randomized.focus import Focus
from tests.support.simulator.scripting.explain import explain
from tests.support.simulator.scripting.generator import ScheduleGenerator


class SearchResult(NamedTuple):
    """The result of searching for a failing seed.

    Attributes:
        name: The mutant's name.
        seed: The failing seed, or 0 if there is none.
        seconds: The duration of the search.
        message: The failure message.
        false_alarm: The failure that the seed causes even without the mutant, if any.
        reason: The exception's type and the function that raised it.
    """

    name: str
    seed: int
    seconds: float
    message: str
    false_alarm: str | None
    reason: str = ""


def search(name: str, new_reason: bool = False) -> SearchResult:
    """Find a seed with which the mutant fails for its recorded reason, if it has one."""
    started_at = time.monotonic()
    mutant = BY_NAME[name]
    recorded = read_detections().get(name)
    expected_reason = None if new_reason or recorded is None else recorded.reason
    seeds = list(range(1, MAX_SEEDS + 1))
    if recorded is not None:
        seeds.insert(0, recorded.seed)
    message = ""
    for seed in seeds:
        failure = run_mutant(mutant, seed)
        if failure is None:
            continue
        if failure.matches(expected_reason):
            unmutated = run_profile(mutant, seed)
            false_alarm = unmutated.message if unmutated else None
            seconds = time.monotonic() - started_at
            return SearchResult(name, seed, seconds, failure.message, false_alarm, failure.reason)
        message = f"UNEXPECTED {failure.reason}: {failure.message}"
        # The mutant's edit no longer fits the source, so other seeds would fail the same way.
        if failure.is_stale_edit:
            break
    return SearchResult(name, 0, time.monotonic() - started_at, message, None)


def search_wide(name: str, seeds: int) -> SearchResult:
    started_at = time.monotonic()
    for seed in range(1, seeds + 1):
        failure = run_mutant_wide(BY_NAME[name], seed)
        if failure is not None and not failure.is_stale_edit:
            return SearchResult(name, seed, time.monotonic() - started_at, failure.message, None)
    return SearchResult(name, 0, time.monotonic() - started_at, "", None)


def control(name: str, seeds: int) -> SearchResult:
    """Run seeds without the bug. Any failure is a false alarm, or a real bug of dkv."""
    started_at = time.monotonic()
    mutant = BY_NAME[name]
    for seed in range(1, seeds + 1):
        failure = run_profile(mutant, seed)
        if failure is not None:
            return SearchResult(
                name, seed, time.monotonic() - started_at, failure.message, failure.message
            )
    return SearchResult(name, 0, time.monotonic() - started_at, "", None)


def show(name: str) -> str:
    mutant = BY_NAME[name]
    if callable(mutant.profile):  # A handwritten scenario, which has no script.
        return str(run_mutant(mutant, read_detections()[name].seed))
    # A script cannot run client applications, so print the seed's configuration and faults instead.
    if isinstance(mutant.profile, Focus):
        seed = read_detections()[name].seed
        return f"{mutant.profile.plan(seed)}\n\n{run_mutant(mutant, seed)}"
    with apply_mutant(mutant):
        return explain(ScheduleGenerator(mutant.profile, read_detections()[name].seed).schedule())


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.mutants")
    parser.add_argument("names", nargs="*", metavar="NAME")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1)
    parser.add_argument("--control", type=int, default=0, metavar="SEEDS")
    parser.add_argument("--wide", type=int, default=0, metavar="SEEDS")
    parser.add_argument("--show", metavar="NAME")
    parser.add_argument("--new-reason", action="store_true")
    args = parser.parse_args()
    if args.show:
        print(show(args.show))
        return 0
    names = args.names or (_pick_one_mutant_per_profile() if args.control else list(BY_NAME))
    work: Callable[[str], SearchResult] = partial(search, new_reason=args.new_reason)
    if args.control:
        work = partial(control, seeds=args.control)
    elif args.wide:
        work = partial(search_wide, seeds=args.wide)
    results = sorted(_run(work, names, args.jobs), key=lambda result: names.index(result.name))
    _report(results)
    if args.control:
        return int(any(result.seed for result in results))
    if not args.wide:
        detected = {
            result.name: Detection(result.seed, result.reason)
            for result in results
            if result.seed and not result.false_alarm
        }
        write_detections(read_detections() | detected)
    return int(any(not result.seed or result.false_alarm for result in results))


def _pick_one_mutant_per_profile() -> list[str]:
    return list({mutant.profile: mutant.name for mutant in BY_NAME.values()}.values())


def _run(work: Callable[[str], SearchResult], names: list[str], jobs: int) -> list[SearchResult]:
    results: list[SearchResult] = []
    # The warnings of simulated clients would garble the progress bar.
    pool = ProcessPoolExecutor(jobs, initializer=logging.disable)
    with pool, Progress(console=Console(stderr=True)) as bar:
        task = bar.add_task("searching", total=len(names))
        for future in as_completed([pool.submit(work, name) for name in names]):
            results.append(future.result())
            bar.advance(task)
    return results


def _report(results: list[SearchResult]) -> None:
    table = Table("bug", "seeds", "seconds", "found by", box=None)
    for result in results:
        message = f"FALSE ALARM: {result.false_alarm}" if result.false_alarm else result.message
        message = " ".join(message.split())
        table.add_row(
            result.name, str(result.seed or "-"), f"{result.seconds:.1f}", escape(message[:100])
        )
    console = Console(width=None if sys.stdout.isatty() else 160)
    console.print(table)
    failure_count = sum(bool(result.seed) for result in results)
    console.print(f"{failure_count} of {len(results)} had a failing seed")


if __name__ == "__main__":
    sys.exit(main())
