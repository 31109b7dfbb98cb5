"""Time the commands of dkvctl that read many keys, beside those of another source tree.

python -m benchmarks.scenarios.bulk_reads [--base DIRECTORY] [--keys 1000 100000] [--rounds 5]

Each tree has a secured node of its own, and the trees take turns. The keys are written in random
order, so that a list reads scattered rows.
"""

import argparse
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from random import Random

from benchmarks.harness import cleanup, machine
from benchmarks.harness.release import HEADINGS, Release, compare
from tests.support.processes import releases

_COMMANDS = ("list", "list -o json", "export -", "snapshot save -")


def _time_both(new: Release, old: Release, order: list[Release], line: str) -> tuple[float, float]:
    order.reverse()
    seconds = {release: release.ctl(line) for release in order}
    return seconds[new], seconds[old]


def main() -> None:
    formatter = argparse.RawTextHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    parser.add_argument("--base", type=Path, help="default: the previous release, from git")
    parser.add_argument("--keys", type=int, nargs="+", default=[1_000, 100_000])
    parser.add_argument("--rounds", type=int, default=5)
    args = parser.parse_args()
    with ExitStack() as stack:
        directory = cleanup.create_scratch_directory(stack)
        base = args.base or releases.extract_commit(releases.PREVIOUS_RELEASE, directory / "source")
        new = Release(stack, directory / "new", machine.ROOT)
        old = Release(stack, directory / "old", base.resolve())
        order = [new, old]
        print(HEADINGS)
        written = 0
        for key_count in sorted(set(args.keys)):
            numbers = Random(1).sample(range(written, key_count), key_count - written)
            written = key_count
            for release in order:
                release.put_all(f"services/{n // 100:05}/{n:08}" for n in numbers)
            for line in _COMMANDS:
                measure = partial(_time_both, new, old, order, line)
                compare(f"dkvctl {line}, {key_count:,} keys; base", args.rounds, measure)


if __name__ == "__main__":
    cleanup.run(main)
