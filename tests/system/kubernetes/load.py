"""Runs `application.py` in the client pod, prints its statistics, and checks its history.

`application.py` is a load generator. It prints a JSON report for each line that it reads on stdin.
"""

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from subprocess import Popen
from typing import NamedTuple

from dkv.linearizability import KeyVerdict, Operation, check, read_history
from tests.system.kubernetes.namespace import Namespace

_APPLICATION = Path(__file__).with_name("application.py")
_MIN_REPORTED_LAG_S = 0.1


class Step(NamedTuple):
    """What the load generator measured during one step of a test.

    Attributes:
        longest_put_s: The highest latency of an acknowledged put.
        failed_puts: The error of each failed put.
        loop_lag_s: The longest time for which the load generator itself was not scheduled.
    """

    longest_put_s: float
    failed_puts: list[str]
    loop_lag_s: float


class Load:
    def __init__(self, application: Popen[str]) -> None:
        self._application = application
        self.history: list[Operation] = []
        self.steps: list[Step] = []

    @contextmanager
    def step(self, name: str) -> Iterator[None]:
        """Run the block, wait until puts succeed, and print statistics since the previous step."""
        start = time.monotonic()
        yield
        step = self.request_report()
        self.steps.append(step)
        statistics = [
            f"{time.monotonic() - start:.1f} s",
            f"longest put {step.longest_put_s:.2f} s",
        ]
        if step.failed_puts:
            statistics.append(f"{len(step.failed_puts)} failed")
        if step.loop_lag_s > _MIN_REPORTED_LAG_S:
            statistics.append(f"the load generator stalled for {step.loop_lag_s:.2f} s")
        print(f"  {name}: {'; '.join(statistics)}")

    def failed_puts(self) -> list[str]:
        return [error for step in self.steps for error in step.failed_puts]

    def acknowledged_puts(self) -> dict[str, str]:
        """Return the write-once keys that have been reported as acknowledged, with their values."""
        # An operation "is known" if its outcome is known.
        puts = (op for op in self.history if op.op == "put" and op.is_known and b"/once/" in op.key)
        return {op.key.decode(): op.value.decode() for op in puts}

    def request_report(self) -> Step:
        print(file=self._application.stdin, flush=True)
        return self._read_report()

    def check(self) -> None:
        """Stop the load, and assert that its history is linearizable.

        The history ends with a read of every key, so this also detects lost writes.
        """
        self._application.stdin.close()
        self._read_report()
        report = check(self.history)
        print(
            f"  {report.verdict.value}: {report.operations:,} operations on {report.keys:,} keys, "
            f"{report.unknown} with an unknown outcome"
        )
        explanation = "\n".join((report.verdict.value, *report.lines()))
        assert report.verdict is KeyVerdict.LINEARIZABLE, explanation

    def _read_report(self) -> Step:
        line = self._application.stdout.readline()
        assert line, "the load generator has exited; its error is printed above"
        report = json.loads(line)
        self.history += read_history(report.pop("history"))
        return Step(**report)


@contextmanager
def checked_load(namespace: Namespace) -> Iterator[Load]:
    """Run the load during the block, then check linearizability, health and state hashes."""
    with namespace.start_python(_APPLICATION.read_text()) as application:
        try:
            load = Load(application)
            load.request_report()
            yield load
            load.check()
        finally:
            application.kill()
    namespace.wait_healthy()
    namespace.ctl("check", "hash")
