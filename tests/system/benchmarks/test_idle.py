"""`make bench` rejects measurements during which another system used the CPU."""

import os
import signal
import subprocess
import time
from collections.abc import Iterator
from types import SimpleNamespace

import pytest

from benchmarks.harness import idle, machine
from benchmarks.harness.idle import IdleGuard, NotIdleError
from tests.support.waiting import wait_until


class Spinner:
    """A sleeping process whose child is a busy loop that only runs during `spin`."""

    def __init__(self, pid: int) -> None:
        (self._child,) = wait_until(lambda: machine.with_descendants([pid]) - {pid}, "a child")
        os.killpg(pid, signal.SIGSTOP)
        # With a limit of zero, the tests do not depend on how much CPU time the loop gets.
        self.guard = IdleGuard({"spinner": [pid], "other": []}, limit_percent=0)

    def spin(self) -> str:
        target_s = machine.cpu_s(self._child) + 0.01
        os.kill(self._child, signal.SIGCONT)
        wait_until(lambda: machine.cpu_s(self._child) > target_s, "the loop uses the CPU")
        os.kill(self._child, signal.SIGSTOP)
        return "busy"


@pytest.fixture
def spinner() -> Iterator[Spinner]:
    with subprocess.Popen(["sh", "-c", "while :; do :; done & wait"], process_group=0) as process:
        try:
            yield Spinner(process.pid)
        finally:
            os.killpg(process.pid, signal.SIGKILL)


def test_measured_system_may_be_busy(spinner: Spinner) -> None:
    assert spinner.guard.measure("spinner", spinner.spin) == ("busy", 0)


def test_disturbed_run_is_repeated(spinner: Spinner) -> None:
    disturbances = [spinner.spin]

    def run() -> str:
        return disturbances.pop()() if disturbances else "calm"

    assert spinner.guard.measure("other", run) == ("calm", 0)


def test_system_that_disturbs_every_run_fails(spinner: Spinner) -> None:
    with pytest.raises(NotIdleError, match="measure other were disturbed: spinner used"):
        spinner.guard.measure("other", spinner.spin)


def test_system_that_never_settles_fails(spinner: Spinner, monkeypatch: pytest.MonkeyPatch) -> None:
    spinning_time = SimpleNamespace(monotonic=time.monotonic, sleep=lambda _: spinner.spin())
    monkeypatch.setattr(idle, "time", spinning_time)
    monkeypatch.setattr(idle, "_SETTLE_TIMEOUT_S", 0.1)
    with pytest.raises(NotIdleError, match="without load, spinner used"):
        spinner.guard.measure("other", lambda: pytest.fail("the run must not start"))
