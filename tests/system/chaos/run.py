"""One chaos run, from its seed: a cluster, a load, faults, a verdict, and a record of a failure."""

import asyncio
import json
import shutil
import sys
import time
import traceback
from pathlib import Path
from random import Random
from typing import NamedTuple

from tests.system.chaos.faults import Faults
from tests.system.chaos.lab import Lab, Unexpected
from tests.system.chaos.load import Load
from tests.system.chaos.verdict import Verdict, judge


class Run(NamedTuple):
    kind: str
    seed: int
    seconds: float


class Report(NamedTuple):
    """The result of a run."""

    run: Run
    size: int
    told: list[str]
    rates: list[int]
    operations: int
    problems: list[str]
    summary: str


def size_of(kind: str, rng: Random) -> int:
    """The number of nodes: five if some may stay away for good."""
    return {"corruption": 5, "partition": rng.choice((3, 5))}.get(kind, 3)


def perform(run: Run, directory: Path) -> Report:
    rng = Random(f"real chaos {run.kind} {run.seed}")
    with Lab(directory, size_of(run.kind, rng)) as lab:
        lab.start()
        lab.wait_serving()
        load = Load(lab, rng)
        told: list[str] = []
        rates: list[int] = []
        problems: list[str] = []
        try:
            asyncio.run(_trouble(lab, load, rng, run, (told, rates)))
            verdict = judge(lab, load.history, load.refused)
        except Exception as failed:  # after any failure, the facts of the run are kept
            said = isinstance(failed, Unexpected)
            problems.append(str(failed) if said else "".join(traceback.format_exception(failed)))
            verdict = Verdict([], load.history, 0, 0)
        problems += verdict.problems
        if problems:
            _keep(lab, load, verdict, [*told, *problems])
        return Report(
            run, len(lab.names), told, rates, len(load.history), problems, _sum(load, verdict, lab)
        )


async def _trouble(
    lab: Lab, load: Load, rng: Random, run: Run, notes: tuple[list[str], list[int]]
) -> None:
    """Run the load, with faults as long as it flows.

    Then repair everything, and wait for some more load.
    """
    await load.start()
    faults = Faults(lab, load, rng, run.seconds)
    try:
        await faults.run(run.kind)
        await load.flows()
        for name in lab.account():
            lab.start(name)
    finally:
        notes[0].extend(faults.told)
        notes[1].extend(faults.rates)
        await load.stop()


def _sum(load: Load, verdict: Verdict, lab: Lab) -> str:
    acknowledged = sum(1 for line in load.history if line["ret"] is not None)
    out = "".join(f"; {name} out, {words}" for name, words in lab.out.items())
    return (
        f"{acknowledged} operations acknowledged, {verdict.unknown} writes unknown "
        f"({verdict.happened} happened), {len(load.refused)} refused{out}"
    )


def _keep(lab: Lab, load: Load, verdict: Verdict, words: list[str]) -> None:
    """Save histories and data directories for an investigation.

    The nodes' logs are there already.
    """
    for name, lines in (
        ("history", load.history),
        ("refused", load.refused),
        ("settled", verdict.settled),
    ):
        text = "".join(json.dumps(line) + "\n" for line in lines)
        (lab.directory / f"{name}.jsonl").write_text(text)
    (lab.directory / "report.txt").write_text("\n".join(words) + "\n")
    for name in list(lab.processes):
        lab.kill(name)
    for name in lab.names:
        shutil.copytree(lab.data_dir(name), lab.directory / "data" / name)


def tell(report: Report, took_s: float) -> None:
    run = report.run
    verdict = "FAILED" if report.problems else "passed"
    print(f"{run.kind}, seed {run.seed}, {report.size} nodes, {run.seconds:g} s: {verdict}")
    for line in report.told:
        print(f"  {line}")
    least = f"{len(report.rates)} faults, before each at least {min(report.rates, default=0)}/s"
    print(f"  {least}; {report.summary}; {took_s:.0f} s in all")
    for problem in report.problems[:10]:
        print(f"  PROBLEM {problem}")
    sys.stdout.flush()


def main(kind: str, seed: str, seconds: str, directory: str) -> int:
    began = time.monotonic()
    report = perform(Run(kind, int(seed), float(seconds)), Path(directory))
    tell(report, time.monotonic() - began)
    return 1 if report.problems else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
