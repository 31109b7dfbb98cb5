"""Plays seeds in which a model of the rights judges every answer, on all cores.

Exits with 1 if a seed has a difference, or if the seeds together have left something out.
"""

import argparse
import sys
import time
import traceback
from collections import Counter
from multiprocessing import Pool

from tests.simulation.permissions.workload import find_coverage_gaps, run_workload
from tests.simulation.random.pool import count_cores

_COMMAND = "python -m tests.simulation.permissions"


def _play(seed: int) -> Counter[str] | str:
    try:
        return run_workload(seed)
    except Exception:
        return f"{traceback.format_exc(limit=-2)}Again: {_COMMAND} --seeds 1 --from {seed}"


def main() -> int:
    parser = argparse.ArgumentParser(prog=_COMMAND, description=__doc__)
    parser.add_argument("--seeds", type=int, default=300, help="how many")
    parser.add_argument("--from", type=int, default=1, dest="first", help="the first one")
    parser.add_argument("--processes", type=int, default=count_cores())
    wanted = parser.parse_args()
    counts = Counter[str]()
    failed = 0
    began = time.monotonic()
    with Pool(wanted.processes) as pool:
        for found in pool.imap_unordered(_play, range(wanted.first, wanted.first + wanted.seeds)):
            if isinstance(found, str):
                failed += 1
                print(found, flush=True)
            else:
                counts += found
    print(", ".join(f"{what}: {count}" for what, count in sorted(counts.items())))
    left_out = find_coverage_gaps(counts) if wanted.seeds >= 10 else []
    if left_out:
        print(f"FAILED: no seed had {', '.join(left_out)}")
    print(f"{failed} of {wanted.seeds} seeds failed, in {time.monotonic() - began:.0f} s")
    return 1 if failed or left_out else 0


if __name__ == "__main__":
    sys.exit(main())
