"""`make mutants`: search for a seed with which each mutant fails for its recorded reason.

python -m tests.simulation.mutants [NAME ...]

NAME ...        only these mutants
--new-reason    accept and record another failure than the one in found.json; review the diff
--control 100   run that many seeds of each profile without a bug: all must pass
--wide 100      use the seeds of tests.simulation.random, which prefer no kind of fault
--show NAME     print the seed that found this mutant, shrunk, as a script
"""

import argparse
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

from tests.simulation.mutants import SEEDS_MAX, with_bug
from tests.simulation.mutants.catalogue import BY_NAME
from tests.simulation.mutants.focus import Focus
from tests.simulation.mutants.found import Detection, read_found, write_found
from tests.simulation.mutants.hunt import hunt, hunt_wide, run_profile
from tests.simulation.mutants.storm import Storm
from tests.simulation.scripts.explain import explain


class Find(NamedTuple):
    """`seed` 0: not found. `false`: what fails with this seed even without the bug."""

    name: str
    seed: int
    seconds: float
    message: str
    false: str | None
    reason: str = ""


def search(name: str, new_reason: bool = False) -> Find:
    """Find a seed with which the mutant fails for its recorded reason, if it has one."""
    began = time.monotonic()
    bug = BY_NAME[name]
    recorded = read_found().get(name)
    expected_reason = None if new_reason or recorded is None else recorded.reason
    seeds = list(range(1, SEEDS_MAX + 1))
    if recorded is not None:
        seeds.insert(0, recorded.seed)
    message = ""
    for seed in seeds:
        failure = hunt(bug, seed)
        if failure is None:
            continue
        if failure.matches(expected_reason):
            unmutated = run_profile(bug, seed)
            false_alarm = unmutated.message if unmutated else None
            seconds = time.monotonic() - began
            return Find(name, seed, seconds, failure.message, false_alarm, failure.reason)
        message = f"UNEXPECTED {failure.reason}: {failure.message}"
        if failure.is_accident:
            break
    return Find(name, 0, time.monotonic() - began, message, None)


def search_wide(name: str, seeds: int) -> Find:
    began = time.monotonic()
    for seed in range(1, seeds + 1):
        failure = hunt_wide(BY_NAME[name], seed)
        if failure is not None and not failure.is_accident:
            return Find(name, seed, time.monotonic() - began, failure.message, None)
    return Find(name, 0, time.monotonic() - began, "", None)


def control(name: str, seeds: int) -> Find:
    """Run seeds without the bug. Any failure is a false alarm, or a real bug of dkv."""
    began = time.monotonic()
    bug = BY_NAME[name]
    for seed in range(1, seeds + 1):
        failure = run_profile(bug, seed)
        if failure is not None:
            return Find(name, seed, time.monotonic() - began, failure.message, failure.message)
    return Find(name, 0, time.monotonic() - began, "", None)


def show(name: str) -> str:
    bug = BY_NAME[name]
    if callable(bug.profile):
        return str(hunt(bug, read_found()[name].seed))
    if isinstance(bug.profile, Focus):  # scripts have no applications
        seed = read_found()[name].seed
        return f"{bug.profile.plan(seed)}\n\n{hunt(bug, seed)}"
    with with_bug(bug):
        return explain(Storm(bug.profile, read_found()[name].seed).story())


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.mutants")
    parser.add_argument("names", nargs="*", metavar="NAME")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1)
    parser.add_argument("--control", type=int, default=0, metavar="SEEDS")
    parser.add_argument("--wide", type=int, default=0, metavar="SEEDS")
    parser.add_argument("--show", metavar="NAME")
    parser.add_argument("--new-reason", action="store_true")
    asked = parser.parse_args()
    if asked.show:
        print(show(asked.show))
        return 0
    names = asked.names or (_one_a_profile() if asked.control else list(BY_NAME))
    work: Callable[[str], Find] = partial(search, new_reason=asked.new_reason)
    if asked.control:
        work = partial(control, seeds=asked.control)
    elif asked.wide:
        work = partial(search_wide, seeds=asked.wide)
    finds = sorted(_run(work, names, asked.jobs), key=lambda f: names.index(f.name))
    _report(finds)
    if asked.control:
        return int(any(f.seed for f in finds))
    if not asked.wide:
        detected = {f.name: Detection(f.seed, f.reason) for f in finds if f.seed and not f.false}
        write_found(read_found() | detected)
    return int(any(not f.seed or f.false for f in finds))


def _one_a_profile() -> list[str]:
    return list({bug.profile: bug.name for bug in BY_NAME.values()}.values())


def _run(work: Callable[[str], Find], names: list[str], jobs: int) -> list[Find]:
    finds: list[Find] = []
    with ProcessPoolExecutor(jobs) as pool, Progress(console=Console(stderr=True)) as bar:
        task = bar.add_task("searching", total=len(names))
        for done in as_completed([pool.submit(work, name) for name in names]):
            finds.append(done.result())
            bar.advance(task)
    return finds


def _report(finds: list[Find]) -> None:
    table = Table("bug", "seeds", "seconds", "found by", box=None)
    for find in finds:
        words = f"FALSE ALARM: {find.false}" if find.false else find.message
        words = " ".join(words.split())
        table.add_row(find.name, str(find.seed or "-"), f"{find.seconds:.1f}", escape(words[:100]))
    console = Console(width=None if sys.stdout.isatty() else 160)
    console.print(table)
    found = sum(bool(f.seed) for f in finds)
    console.print(f"{found} of {len(finds)} found something")


if __name__ == "__main__":
    sys.exit(main())
