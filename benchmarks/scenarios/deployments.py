"""Time deployments, history, diffs and imports, each beside its yardstick in the same round.

python -m benchmarks.scenarios.deployments [--rounds 5] [--keys 100000]

Each release has a secured node of its own, and runs its own dkvctl and Python client. The previous
release comes from git.
"""

import argparse
import time
from contextlib import ExitStack
from itertools import count, islice
from pathlib import Path

from benchmarks.harness import cleanup, machine
from benchmarks.harness.release import HEADINGS, VALUE, Release, compare
from tests.support.processes import releases

_DEPLOYED_FILES = 2_000
_OTHER_VERSIONS = 190_000  # With the prefixes' own, just below what the default history keeps.
_HISTORY_ROUNDS = 3  # The versions of each key whose history is read.
_TIMED_DIFF = """
import sys, time, dkv
with dkv.Client(timeout=600) as kv:
    kv.get("connect")
    start = time.perf_counter()
    assert len(list(kv.diff(sys.argv[2], int(sys.argv[1])))) == 1
    print(time.perf_counter() - start)
"""


def _write_files(directory: Path, file_count: int) -> list[Path]:
    paths = [directory / f"{number // 100:04}" / f"{number:06}" for number in range(file_count)]
    for path in paths:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(VALUE)
    return paths


def _measure_apply(new: Release, old: Release, directory: Path, rounds: int) -> None:
    paths = _write_files(directory, _DEPLOYED_FILES)
    numbers = count()

    def measure() -> tuple[float, float]:
        for path in paths[:: _DEPLOYED_FILES // 10]:
            path.write_text(str(next(numbers)))
        arguments = f"{directory} --prefix deployed/"
        return new.ctl(f"apply {arguments} --yes"), old.ctl(f"import {arguments}")

    compare("apply of 2,000 files with 10 changes; previous import", rounds, measure)


def _measure_history(new: Release, rounds: int) -> None:
    keys = [f"{size}/{number}" for size in (20, 2_000) for number in range(size)] * _HISTORY_ROUNDS
    others = (f"other/{number % 1_000}" for number in count())
    step = 20
    for start in range(0, len(keys), step):
        new.put_all(keys[start : start + step])
        new.put_all(islice(others, _OTHER_VERSIONS * step // len(keys)))
    for size in (20, 2_000):

        def measure(size: int = size) -> tuple[float, float]:
            return new.ctl(f"history --prefix {size}/"), new.ctl(f"get {size}/0")

        compare(f"history of {size:,} keys among other versions; get", rounds, measure)


def _measure_large(new: Release, old: Release, directory: Path, keys: int, rounds: int) -> None:
    _write_files(directory, keys)

    def import_files(release: Release) -> float:
        release.kv.delete_prefix("large/")
        return release.ctl(f"import {directory} --prefix large/")

    name = f"import of {keys:,} files; previous"
    compare(name, rounds, lambda: (import_files(new), import_files(old)))

    def diff(release: Release) -> float:
        revision = release.put_all(["large/0000/000001"], str(time.time()))
        return float(release.python(_TIMED_DIFF, revision - 1, "large/"))

    name = f"Client.diff of one change among {keys:,} keys; previous"
    compare(name, rounds, lambda: (diff(new), diff(old)))

    def revert(release: Release) -> float:
        names = [item.key.decode() for item in release.kv.list("large/", keys_only=True)]
        before = release.put_all(["mark"])
        release.put_all(names, "changed")
        return release.ctl(f"revert --prefix large/ {before}")

    compare(f"revert of all {keys:,} keys; previous", rounds, lambda: (revert(new), revert(old)))


def _measure_hot_key(new: Release, old: Release, versions: int, size: int, rounds: int) -> None:
    prefix = f"hot-{versions}/"

    def write(release: Release) -> int:
        revision = release.put_all([f"{prefix}{number}" for number in range(200)])
        for start in range(0, versions, 100):
            with release.kv.pipeline() as pipeline:
                for number in range(start, start + 100):
                    pipeline.put(f"{prefix}0", str(number).ljust(size))
        return revision

    revisions = {release: write(release) for release in (new, old)}

    def diff(release: Release) -> float:
        return float(release.python(_TIMED_DIFF, revisions[release], prefix))

    name = f"Client.diff beside {versions:,} versions of {size:,} bytes; previous"
    compare(name, rounds, lambda: (diff(new), diff(old)))


def main() -> None:
    formatter = argparse.RawTextHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--keys", type=int, default=100_000)
    args = parser.parse_args()
    with ExitStack() as stack:
        directory = cleanup.create_scratch_directory(stack)
        previous = releases.extract_commit(releases.PREVIOUS_RELEASE, directory / "source")
        new = Release(stack, directory / "new", machine.ROOT)
        old = Release(stack, directory / "old", previous)
        print(HEADINGS)
        _measure_apply(new, old, directory / "deployed", args.rounds)
        _measure_hot_key(new, old, 100_000, 8, args.rounds)
        _measure_hot_key(new, old, 100, 1_000_000, args.rounds)
        _measure_history(new, args.rounds)
        _measure_large(new, old, directory / "large", args.keys, args.rounds)


if __name__ == "__main__":
    cleanup.run(main)
