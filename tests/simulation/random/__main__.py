"""Runs many seeds of the randomized simulation on all cores (`make sim`).

Prints statistics, and a command to reproduce each failure. Exits with code 1 if a seed failed or if
coverage was too low, which means that some required kind of event occurred in too few seeds.
"""

import argparse
import logging
import sys
import time
from pathlib import Path

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

from tests.simulation.random.pool import Failure, run_all
from tests.support.host.cores import count_cores
from tests.support.simulator.randomized.plan import generate_plan
from tests.support.simulator.randomized.report import Totals
from tests.support.simulator.scripting.seeds import explain_seed, run_plan

MAX_FAILURES = 20  # Further failures would most likely be duplicates.


def _parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.random", description=__doc__)
    parser.add_argument("--seeds", type=int, default=300, help="the number of seeds")
    parser.add_argument("--from", type=int, default=1, dest="first", help="the first seed")
    parser.add_argument("--processes", type=int, default=count_cores())
    parser.add_argument("--failures", type=Path, help="a file for the seeds that failed")
    return parser.parse_args()


def _create_progress_bar(console: Console) -> Progress:
    columns = (TextColumn("seeds"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    return Progress(*columns, console=console, disable=not console.is_terminal)


def main() -> int:
    args = _parse_args()
    logging.disable()  # The warnings of simulated clients would bury the results.
    console = Console(highlight=False)
    totals = Totals()
    failures = []
    started_at = time.monotonic()
    with _create_progress_bar(console) as progress:
        task = progress.add_task("", total=args.seeds)
        seeds = range(args.first, args.first + args.seeds)
        for outcome in run_all(seeds, args.processes):
            progress.advance(task)
            if isinstance(outcome, Failure):
                failures.append(outcome)
                _print_failure(console, outcome)
                if len(failures) == MAX_FAILURES:
                    break
            else:
                totals.add(outcome)
    elapsed = time.monotonic() - started_at
    for line in totals.lines():
        console.print(line, markup=False, soft_wrap=True)
    speed = totals.sums["seconds"] / max(elapsed, 1e-9) / args.processes
    console.print(f"{elapsed:.0f} s on {args.processes} cores: {speed:.0f} virtual s per CPU s")
    if args.failures:
        args.failures.write_text("".join(f"{failure.seed}\n" for failure in failures))
    missing = totals.missing()
    if missing:
        console.print(f"FAILED: too few seeds had {', '.join(missing)}; coverage is too low")
    # A check for progress has no faults to shrink.
    if shrinkable := next((f for f in failures if run_plan(generate_plan(f.seed))), None):
        _print_shrunk_script(console, shrinkable)
    console.print(f"{len(failures)} seeds failed" if failures else "every seed passed")
    return 1 if failures or missing else 0


def _print_shrunk_script(console: Console, failure: Failure) -> None:
    """Print a simulator script with only those faults of the seed that the failure needs."""
    console.print(f"seed {failure.seed}, shrunk (it takes a minute or two):", markup=False)
    console.print(explain_seed(failure.seed), markup=False, soft_wrap=True)


def _print_failure(console: Console, failure: Failure) -> None:
    console.print(failure.message, markup=False, soft_wrap=True)
    command = f"{Path(sys.executable)} -m tests.simulation.random --seeds 1 --from {failure.seed}"
    console.print(f"seed {failure.seed} failed. Reproduce: {command}", markup=False, soft_wrap=True)


if __name__ == "__main__":
    sys.exit(main())
