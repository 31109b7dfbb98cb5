"""`make bench-check`: compare the CPU time per operation with that of an earlier commit.

    python -m benchmarks.check BASE [--rounds 5] [--seconds 3] [--allow 10]

Throughput is noisy on a shared machine, so only the nodes' CPU time per operation is compared. Both
trees run in interleaved rounds. Each uses its own load generator, so their protocols may differ.
The exit code is 0 without a regression, 1 with a regression, and 2 if the measurement failed.
"""

import argparse
import compileall
import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.harness import cleanup, machine, results
from benchmarks.harness.closed_loop import RunFailedError
from benchmarks.harness.machine import SetupError
from benchmarks.harness.workloads import Workload
from tests.support.processes.releases import extract_commit, has_commit

WORKLOADS = (
    Workload("put", 1),
    Workload("get", 1),
    Workload("put", 64),
    Workload("put", 256),
    Workload("get", 64),
)
_EXIT_REGRESSION = 1
_EXIT_NOT_MEASURED = 2
_PACKAGES = ("dkv", "actors", "cli", "benchmarks", "tests/support")
_WORKER_SCRIPT = Path(__file__).with_name("check_worker.py")


def check_out(base: str, directory: Path) -> Path:
    """Extract the commit `base` below `directory`, without changing the repository."""
    if not has_commit(f"{base}^{{commit}}"):
        raise SetupError(f"BASE={base}: no such commit in this repository")
    tree = extract_commit(base, directory / "base", paths=["."])
    missing = [name for name in _PACKAGES if not (tree / name).is_dir()]
    if missing:  # Without this check, Python would silently import the working tree's packages.
        raise SetupError(
            f"cannot benchmark BASE={base}: that commit does not contain {', '.join(missing)}"
        )
    return tree


class Worker:
    """A process that runs a cluster and its load from the tree `source`, until `stack` closes.

    Raises:
        RunFailedError: The cluster failed to start.
    """

    def __init__(self, name: str, source: Path, stack: ExitStack) -> None:
        self._name = name
        # A new checkout has no bytecode, and its nodes should start like the working tree's.
        for package in (*_PACKAGES, "services"):
            compileall.compile_dir(source / package, quiet=2)
        self._process = subprocess.Popen(
            [sys.executable, "-P", _WORKER_SCRIPT],
            env=os.environ
            | {"PYTHONPATH": f"{source}:{source}/actors:{source}/services:{source}/cli"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        stack.callback(self._process.communicate)  # The worker exits at the end of its input.
        self._read_line()

    def measure_cpu_us(self, workload: Workload, seconds: float) -> float:
        """Return the nodes' CPU time per operation in one run, or raise RunFailedError."""
        request = f"{workload.operation} {workload.outstanding} {seconds}"
        print(request, file=self._process.stdin, flush=True)
        return float(self._read_line())

    def _read_line(self) -> str:
        assert self._process.stdout
        line: str = self._process.stdout.readline()
        if not line:
            raise RunFailedError(f"could not measure {self._name}: see the error above")
        return line


class Sample(NamedTuple):
    """The CPU time per operation of the base commit and of the working tree in one round."""

    base_us: float
    current_us: float


class Comparison:
    """Measures two clusters in alternating order and collects samples for each workload."""

    def __init__(self, base: Worker, current: Worker, seconds: float) -> None:
        self._trees = {"base": base, "this": current}
        self._seconds = seconds
        self.samples: dict[str, list[Sample]] = {w.name: [] for w in WORKLOADS}

    def run(self, rounds: int) -> None:
        """Run additional rounds. Raise RunFailedError if a request fails."""
        completed_rounds = len(self.samples[WORKLOADS[0].name])
        for number in range(completed_rounds, completed_rounds + rounds):
            order = ["base", "this"] if number % 2 == 0 else ["this", "base"]
            for workload in WORKLOADS:
                costs_us = {tree: self._cost_us(tree, workload) for tree in order}
                self.samples[workload.name].append(Sample(costs_us["base"], costs_us["this"]))
                costs = f"{costs_us['base']:8.1f} {costs_us['this']:8.1f} us"
                print(f"  {number + 1}  {workload.name:<8} {costs}", flush=True)

    def _cost_us(self, tree: str, workload: Workload) -> float:
        return self._trees[tree].measure_cpu_us(workload, self._seconds)


def relative_change(samples: list[Sample]) -> float:
    """Return the change in cost as a fraction of the base. The median discounts noisy rounds."""
    return median(sample.current_us / sample.base_us for sample in samples) - 1


def has_regression(comparison: Comparison, tolerance: float) -> bool:
    return any(relative_change(samples) > tolerance for samples in comparison.samples.values())


def format_comparison(comparison: Comparison, tolerance: float) -> str:
    rows = [("workload", "base us/op", "this us/op", "change", "")]
    for workload, samples in comparison.samples.items():
        change = relative_change(samples)
        base_us = median(sample.base_us for sample in samples)
        current_us = median(sample.current_us for sample in samples)
        mark = "WORSE" if change > tolerance else ""
        rows.append((workload, f"{base_us:.1f}", f"{current_us:.1f}", f"{change:+.1%}", mark))
    return results.format_table(rows)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.check")
    parser.add_argument("base", help="commit to compare the working tree with")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument(
        "--seconds", type=float, default=3.0, help="duration of each run, in seconds"
    )
    parser.add_argument(
        "--allow", type=float, default=10.0, help="maximum allowed increase in CPU time, in percent"
    )
    args = parser.parse_args()
    if args.rounds < 1 or args.seconds < 1:
        parser.error("--rounds and --seconds must be at least 1")
    tolerance = args.allow / 100
    try:
        with ExitStack() as stack:
            directory = cleanup.create_scratch_directory(stack)
            source = check_out(args.base, directory)
            base = Worker(args.base, source, stack)
            current = Worker("the working tree", machine.ROOT, stack)
            comparison = Comparison(base, current, args.seconds)
            comparison.run(args.rounds)
            if has_regression(comparison, tolerance):
                print("possible regression: repeating the rounds to confirm")
                comparison.run(args.rounds)
    except (SetupError, RunFailedError, BrokenPipeError, ValueError) as error:
        print(f"benchmark failed: {error}", file=sys.stderr)
        sys.exit(_EXIT_NOT_MEASURED)
    report = format_comparison(comparison, tolerance)
    print(
        f"\nCPU time per operation across all nodes, {args.base} versus the working tree:\n{report}"
    )
    if has_regression(comparison, tolerance):
        sys.exit(_EXIT_REGRESSION)


if __name__ == "__main__":
    cleanup.run(main)
