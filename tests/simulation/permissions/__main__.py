"""Runs the permission workload for many seeds in parallel.

Exits with code 1 if a response differs from the model, or if some case was never covered.
"""

import argparse
import sys
import time
import traceback
from collections import Counter
from multiprocessing import Pool

from tests.simulation.permissions.workload import find_coverage_gaps, run_workload
from tests.support.host.cores import count_cores

_COMMAND = "python -m tests.simulation.permissions"


def _run_seed(seed: int) -> Counter[str] | str:
    """Return the seed's event counts, or a failure report."""
    try:
        return run_workload(seed)
    except Exception:
        return f"{traceback.format_exc(limit=-2)}Reproduce with: {_COMMAND} --seeds 1 --from {seed}"


def main() -> int:
    parser = argparse.ArgumentParser(prog=_COMMAND, description=__doc__)
    parser.add_argument("--seeds", type=int, default=300, help="number of seeds")
    parser.add_argument("--from", type=int, default=1, dest="first", help="first seed")
    parser.add_argument("--processes", type=int, default=count_cores())
    args = parser.parse_args()
    counts = Counter[str]()
    failure_count = 0
    start_time = time.monotonic()
    with Pool(args.processes) as pool:
        for result in pool.imap_unordered(_run_seed, range(args.first, args.first + args.seeds)):
            if isinstance(result, str):
                failure_count += 1
                print(result, flush=True)
            else:
                counts += result
    print(", ".join(f"{event}: {count}" for event, count in sorted(counts.items())))
    gaps = find_coverage_gaps(counts) if args.seeds >= 10 else []
    if gaps:
        print(f"FAILED: no seed covered {', '.join(gaps)}")
    print(f"{failure_count} of {args.seeds} seeds failed, in {time.monotonic() - start_time:.0f} s")
    return 1 if failure_count or gaps else 0


if __name__ == "__main__":
    sys.exit(main())
