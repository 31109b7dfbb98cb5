"""`make bench-check`: compares the CPU time per operation with that of an earlier commit.

    python -m benchmarks.check BASE [--rounds 5] [--seconds 3] [--allow 10]

Throughput on a shared machine says little, so only the CPU time that the nodes spend per operation
is judged. Both clusters run in interleaved rounds under this tree's load generator. Exits with 0 if
this tree is not worse, 1 if it is, and 2 if it could not be measured.
"""

import argparse
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from benchmarks.compare import one_run
from benchmarks.harness import cleanup, machine, results
from benchmarks.harness.closed_loop import Broken
from benchmarks.harness.machine import Unfit
from benchmarks.harness.processes import NotStarted
from benchmarks.harness.workloads import Work
from benchmarks.systems.dkv import Dkv

WORKS = (Work("put", 64), Work("put", 256), Work("get", 64))
_WORSE = 1
_UNFIT = 2
_PACKAGES = ("dkv", "actors", "cli")


def checked_out(base: str, directory: Path, stack: ExitStack) -> Path:
    """Check out the base commit until the stack closes. Unfit: there is no such commit."""

    def git(*words: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(["git", *words], cwd=machine.ROOT, capture_output=True, text=True)

    if git("rev-parse", "--verify", "--quiet", f"{base}^{{commit}}").returncode:
        raise Unfit(f"BASE={base}: this repository has no such commit")
    tree = directory / "base"
    stack.callback(git, "worktree", "prune")
    stack.callback(git, "worktree", "remove", "--force", str(tree))
    made = git("worktree", "add", "--detach", str(tree), base)
    if made.returncode:
        raise Unfit(f"BASE={base} could not be checked out: {made.stderr.strip()}")
    lacking = [name for name in _PACKAGES if not (tree / name).is_dir()]
    if lacking:  # otherwise Python would silently use the installed ones, which are this tree's
        raise Unfit(f"BASE={base} has no {', '.join(lacking)}: it has no nodes to start")
    return tree


def started(name: str, directory: Path, source: Path, stack: ExitStack) -> Dkv:
    """Start a cluster with the code of this tree. Unfit: it does not serve."""
    nodes = Dkv(directory, source=source)
    stack.callback(nodes.close)
    try:
        nodes.start()
    except (NotStarted, Broken) as error:
        raise Unfit(f"the cluster of {name} does not start: {error}") from error
    return nodes


class Pairs:
    """CPU microseconds per operation of base and present tree, by round."""

    def __init__(self, base: Dkv, this: Dkv, seconds: float) -> None:
        self._trees = {"base": base, "this": this}
        self._seconds = seconds
        self.found: dict[str, list[tuple[float, float]]] = {w.name: [] for w in WORKS}

    def run(self, rounds: int) -> None:
        """Run further rounds. Broken: a cluster did not answer."""
        done = len(self.found[WORKS[0].name])
        for number in range(done, done + rounds):
            order = ["base", "this"] if number % 2 == 0 else ["this", "base"]
            for work in WORKS:
                spent = {tree: self._cost_us(tree, work) for tree in order}
                self.found[work.name].append((spent["base"], spent["this"]))
                print(
                    f"  {number + 1}  {work.name:<8} {spent['base']:8.1f} {spent['this']:8.1f} us",
                    flush=True,
                )

    def _cost_us(self, tree: str, work: Work) -> float:
        nodes = self._trees[tree]
        record = one_run(nodes, "python", work, self._seconds)
        if record["errors"]:
            raise Broken(f"{tree}: {record['errors']} errors at {work.name}")
        return float(record["cpu_us"])


def growth(pairs: list[tuple[float, float]]) -> float:
    """Return how much more this tree costs, as a share of the base. This is the median over the
    rounds, so that a disturbed round does not decide."""
    return median(this / base for base, this in pairs) - 1


def verdict(found: dict[str, list[tuple[float, float]]], allow: float) -> tuple[str, bool]:
    """Return a table, and whether any work costs more than `allow` (a share) more."""
    rows = [("work", "base us/op", "this us/op", "change", "")]
    worse = False
    for work, pairs in found.items():
        grown = growth(pairs)
        worse |= grown > allow
        base = median(b for b, _ in pairs)
        this = median(t for _, t in pairs)
        mark = "WORSE" if grown > allow else ""
        rows.append((work, f"{base:.1f}", f"{this:.1f}", f"{grown:+.1%}", mark))
    return results.columns(rows), worse


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.check")
    parser.add_argument("base", help="a commit")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=3.0, help="of each run")
    parser.add_argument("--allow", type=float, default=10.0, help="per cent")
    given = parser.parse_args()
    if given.rounds < 1 or given.seconds < 1:
        parser.error("--rounds and --seconds are at least 1")
    try:
        with ExitStack() as stack:
            directory = cleanup.scratch(stack)
            source = checked_out(given.base, directory, stack)
            base = started(given.base, directory / "base-nodes", source, stack)
            this = started("this tree", directory / "this-nodes", machine.ROOT, stack)
            pairs = Pairs(base, this, given.seconds)
            pairs.run(given.rounds)
            if verdict(pairs.found, given.allow / 100)[1]:
                print("worse: as many rounds again, to be sure")
                pairs.run(given.rounds)
    except (Unfit, Broken, ValueError) as error:
        print(f"not measured: {error}", file=sys.stderr)
        sys.exit(_UNFIT)
    told, worse = verdict(pairs.found, given.allow / 100)
    print(f"\nCPU time of all nodes per operation, {given.base} and this tree:\n{told}")
    if worse:
        sys.exit(_WORSE)


if __name__ == "__main__":
    cleanup.run(main)
