"""Runs chaos tests from the command line: `python -m tests.system.chaos`."""

import argparse
import signal
import sys
import tempfile
from pathlib import Path
from typing import Any

from tests.support.host.isolation import isolated
from tests.support.processes.namespaces import sandbox_skip_reason
from tests.system.chaos.faults import FAULT_KINDS
from tests.system.chaos.launcher import generate_seed, launch_run


@isolated()
def main() -> int:
    parser = argparse.ArgumentParser(prog="tests.system.chaos", description=__doc__)
    parser.add_argument("--runs", type=int, default=len(FAULT_KINDS))
    parser.add_argument("--seconds", type=float, default=30.0)
    parser.add_argument("--seed", type=int, help="seed of the first run; later runs count up")
    parser.add_argument(
        "--kind", choices=(*FAULT_KINDS, "mix"), action="append", help="default: each in turn"
    )
    args = parser.parse_args()
    skip_reason = sandbox_skip_reason()
    if skip_reason:
        print(skip_reason, file=sys.stderr)
        return 2
    kinds = args.kind or FAULT_KINDS
    first_seed = generate_seed() if args.seed is None else args.seed
    artifacts_directory = Path(tempfile.mkdtemp(prefix="dkv-chaos-"))
    failure_count = 0
    try:
        for number in range(args.runs):
            seed = first_seed + number
            # Deriving the kind of fault from the seed makes the seed sufficient to repeat a run.
            kind = kinds[seed % len(kinds)]
            failure_count += (
                launch_run(kind, seed, args.seconds, artifacts_directory / f"{kind}-{seed}") != 0
            )
        print(f"{args.runs} runs from seed {first_seed}, {failure_count} failed")
    finally:
        if not failure_count:
            artifacts_directory.rmdir()
    return 1 if failure_count else 0


def _handle_sigterm(_signal_number: int, _frame: Any) -> None:
    raise KeyboardInterrupt


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, _handle_sigterm)
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
