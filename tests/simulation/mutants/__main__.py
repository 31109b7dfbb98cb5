"""Searches for a seed that detects each mutant, and records it (`make mutants`)."""

import argparse
import logging
import sys
import textwrap
from concurrent.futures import ProcessPoolExecutor

from tests.simulation.mutants import StaleEditError, apply_mutant
from tests.simulation.mutants.catalogue import BY_NAME
from tests.simulation.mutants.recorded_seeds import read_seeds, record_seeds
from tests.simulation.mutants.runner import Detection, FalseAlarmError, SurvivedError, detect
from tests.support.host.cores import count_cores
from tests.support.simulator.randomized.focus import Focus
from tests.support.simulator.randomized.runner import run_seed
from tests.support.simulator.scripting.explain import explain
from tests.support.simulator.scripting.generator import ScheduleGenerator


def _parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.mutants", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="only these mutants")
    parser.add_argument("--jobs", type=int, default=count_cores())
    parser.add_argument(
        "--wide",
        type=int,
        default=0,
        metavar="SEEDS",
        help="try the general randomized simulation instead of each profile, and record nothing",
    )
    parser.add_argument("--show", metavar="NAME", help="print how this mutant is detected")
    return parser.parse_args()


def _hide_log() -> None:
    """Keep the clients' warnings from burying the results. Some scenarios still read them."""
    logging.getLogger().addHandler(logging.NullHandler())


def _search(name: str, wide_seeds: int = 0) -> Detection:
    if wide_seeds:
        return detect(BY_NAME[name]._replace(profile=run_seed), 1, wide_seeds)
    return detect(BY_NAME[name], read_seeds()[name])


def _show(name: str) -> str:
    """Describe a run that detects the mutant, if possible as a minimal script."""
    mutant = BY_NAME[name]
    seed, message = _search(name)
    if callable(mutant.profile):  # A handwritten scenario, which has no script.
        return message
    # A script cannot run client applications, so print the seed's configuration and faults instead.
    if isinstance(mutant.profile, Focus):
        return f"{mutant.profile.plan(seed)}\n\n{message}"
    with apply_mutant(mutant):
        return explain(ScheduleGenerator(mutant.profile, seed).schedule())


def main() -> int:
    args = _parse_args()
    if args.show:
        print(_show(args.show))
        return 0
    seeds = {}
    with ProcessPoolExecutor(args.jobs, initializer=_hide_log) as pool:
        searches = {name: pool.submit(_search, name, args.wide) for name in args.names or BY_NAME}
        for name, search in searches.items():
            try:
                detection = search.result()
            except (StaleEditError, SurvivedError, FalseAlarmError) as error:
                result = f"FAILED: {error}"
            else:
                seeds[name] = detection.seed
                result = f"seed {detection.seed}: {detection.message}"
            print(f"{name:40} {textwrap.shorten(result, 120)}", flush=True)
    print(f"{len(seeds)} of {len(searches)} mutants were detected")
    if not args.wide:
        record_seeds(seeds)
    return int(len(seeds) < len(searches))


if __name__ == "__main__":
    sys.exit(main())
