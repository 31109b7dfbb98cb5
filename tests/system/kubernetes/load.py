"""Runs `application.py` in a namespace's client pod, prints its figures, and checks its history."""

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from subprocess import Popen
from typing import Any, NamedTuple

from dkv.linearizability import KeyVerdict, Operation, check, read_history
from tests.support.kubernetes.cluster import HERE
from tests.system.kubernetes.namespace import Namespace

_NOTABLE_S = 0.1


class Step(NamedTuple):
    """What the application saw during a step. `longest_put_s` is of the acknowledged puts."""

    longest_put_s: float
    failed_puts: list[str]


class Load:
    def __init__(self, application: Popen[str]) -> None:
        self._application = application
        self.history: list[Operation] = []
        self.steps: list[Step] = []

    @contextmanager
    def step(self, name: str) -> Iterator[None]:
        """Run the block, wait until puts succeed, and print the figures since the step before."""
        began = time.monotonic()
        yield
        report = self.report()
        step = Step(report["longest_put_s"], report["failed_puts"])
        self.steps.append(step)
        figures = [f"{time.monotonic() - began:.1f} s", f"longest put {step.longest_put_s:.2f} s"]
        if step.failed_puts:
            figures.append(f"{len(step.failed_puts)} failed")
        if report["overslept_s"] > _NOTABLE_S:
            figures.append(f"the load itself stood still for {report['overslept_s']:.2f} s")
        print(f"  {name}: {'; '.join(figures)}")

    def failed_puts(self) -> list[str]:
        return [error for step in self.steps for error in step.failed_puts]

    def acknowledged(self) -> dict[str, str]:
        """The keys that are written once, as far as they were reported, with their values."""
        puts = (o for o in self.history if o.op == "put" and o.is_known and b"/once/" in o.key)
        return {o.key.decode(): o.value.decode() for o in puts}

    def report(self) -> dict[str, Any]:
        print(file=self._application.stdin, flush=True)
        return self._read()

    def check(self) -> None:
        """End the load, and check its history. That ends with a read of every key, so a lost write
        contradicts linearizability as a stale read does."""
        self._application.stdin.close()
        self._read()
        report = check(self.history)
        print(
            f"  {report.verdict.value}: {report.operations:,} operations on {report.keys:,} keys, "
            f"{report.unknown} with an unknown outcome"
        )
        explained = "\n".join((report.verdict.value, *report.lines()))
        assert report.verdict is KeyVerdict.LINEARIZABLE, explained

    def _read(self) -> dict[str, Any]:
        line = self._application.stdout.readline()
        assert line, "the load has ended; its error is printed above"
        report: dict[str, Any] = json.loads(line)
        self.history += read_history(report["history"])
        return report


@contextmanager
def checked_load(namespace: Namespace) -> Iterator[Load]:
    """Run the load during the block. Afterwards the history must be linearizable, the cluster
    healthy, and the state of all members equal."""
    with namespace.start_python((HERE / "application.py").read_text()) as application:
        try:
            load = Load(application)
            load.report()
            yield load
            load.check()
        finally:
            application.kill()
    namespace.wait_healthy()
    namespace.ctl("check", "hash")
