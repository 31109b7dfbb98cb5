"""Runs simulation seeds in a pool of processes."""

import gc
import logging
import traceback
from collections.abc import Callable, Iterable, Iterator
from multiprocessing import Pool
from typing import NamedTuple

from tests.support.simulator.progress.workloads import run_workload
from tests.support.simulator.randomized.report import Report
from tests.support.simulator.randomized.runner import run_seed


class Failure(NamedTuple):
    seed: int
    message: str


def run_faults_and_workload(seed: int) -> Report:
    """Run a seed of the random faults, and the same seed of the checks for progress."""
    run_workload(seed)
    return run_seed(seed)


def run_one(seed: int, run: Callable[[int], Report] = run_faults_and_workload) -> Report | Failure:
    """Return a seed's report or its failure, so that one failure does not abort the other seeds."""
    gc.disable()  # A seed takes a few seconds, so its garbage can wait until the end.
    try:
        return run(seed)
    except Exception:
        return Failure(seed, traceback.format_exc(limit=-3))
    finally:
        gc.collect(0 if seed % 100 else 2)  # Nearly all garbage is in the youngest generation.
        gc.enable()


def run_all(seeds: Iterable[int], processes: int) -> Iterator[Report | Failure]:
    """Yield the result of each seed, in order of completion."""
    if processes == 1:
        yield from map(run_one, seeds)
        return
    with Pool(processes, initializer=logging.disable) as pool:
        yield from pool.imap_unordered(run_one, seeds, chunksize=1)
