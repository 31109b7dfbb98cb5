"""Runs many seeds on all cores. Each process runs one after another."""

import gc
import os
import traceback
from collections.abc import Callable, Iterable, Iterator
from multiprocessing import Pool
from typing import NamedTuple

from tests.simulation.random import Report, run_seed


class Failure(NamedTuple):
    seed: int
    message: str


def run_one(seed: int, run: Callable[[int], Report] = run_seed) -> Report | Failure:
    """Return a seed's figures, or its failure, so that a failing seed does not end the others."""
    gc.disable()  # a seed takes about a second; its garbage is collected afterwards
    try:
        return run(seed)
    except Exception:
        return Failure(seed, traceback.format_exc(limit=-3))
    finally:
        gc.collect(0 if seed % 100 else 2)  # nearly all of it is in the youngest generation


def cores() -> int:
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def run_all(seeds: Iterable[int], processes: int) -> Iterator[Report | Failure]:
    """Yield the outcomes in the order in which the seeds end."""
    if processes == 1:
        yield from map(run_one, seeds)
        return
    with Pool(processes) as pool:
        yield from pool.imap_unordered(run_one, seeds, chunksize=1)
