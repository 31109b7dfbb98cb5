"""Runs the workload in another process: in a pod, or with the client library of another release.

The process reads its `Settings` from the first line of its input. For each further line, it waits
for progress and prints a `Report`. At the end of the input, it runs the workload's checks, and
prints a last report only if they pass.
"""

import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from subprocess import Popen
from typing import Any

import msgspec

from dkv import __version__
from dkv.client import Client, Do
from dkv_services.check.linearizability.recorder import Recorder
from tests.support.workload import native
from tests.support.workload.checks import Hold
from tests.support.workload.recipes import RecipeLoad, WorkLog
from tests.support.workload.runner import LOCK_TTL_S, TIMEOUT_S, Workload

PYTHON_ARGUMENTS = ("-P", "-m", "tests.support.workload.process")
# All that the process needs besides an installed dkv, relative to the repository's root.
SOURCE_PATHS = ("tests/support/waiting.py", "tests/support/workload")


class Settings(msgspec.Struct):
    """What the process does.

    Attributes:
        clients: For each writer, the keyword arguments of its `Client`.
        max_pause_s: As for `Workload`.
        watches: Whether the first client also watches the store.
        contends: Whether the first client also contends for the workload's lock.
        own_lock: The name of a further lock, which the first client must never lose.
        works: Whether the first client also runs a `RecipeLoad`.
    """

    clients: list[dict[str, Any]]
    max_pause_s: float = 0.2
    watches: bool = False
    contends: bool = False
    own_lock: str | None = None
    works: bool = False


class Report(msgspec.Struct):
    """The observations of `Workload`. The write gap covers the time since the previous report."""

    client_version: str
    acknowledged_puts: dict[str, str]
    errors: list[str]
    holds: list[Hold]
    work: WorkLog
    longest_write_gap_s: float


class WorkloadProcess:
    """Controls the process.

    Attributes:
        report: Its latest report.
    """

    def __init__(self, process: Popen[str], settings: Settings) -> None:
        assert process.stdin is not None
        assert process.stdout is not None
        self._stdin = process.stdin
        self._stdout = process.stdout
        print(msgspec.json.encode(settings, enc_hook=str).decode(), file=self._stdin)
        self.wait_for_progress()

    def wait_for_progress(self) -> None:
        """Wait until every client has made progress, and update `report`."""
        print(file=self._stdin, flush=True)
        self._read_report()

    @contextmanager
    def step(self, description: str) -> Iterator[None]:
        """Run the block, wait for progress, and print how long writes were interrupted."""
        start_s = time.monotonic()
        yield
        duration_s = time.monotonic() - start_s
        self.wait_for_progress()
        gap_s = self.report.longest_write_gap_s
        print(f"  {description}: {duration_s:.1f} s; longest write gap {gap_s:.2f} s", flush=True)

    def finish(self) -> None:
        """Stop the workload, and assert that its checks pass."""
        self._stdin.close()
        self._read_report()

    def _read_report(self) -> None:
        line = self._stdout.readline()
        assert line, "the workload has failed; see its standard error"
        self.report = msgspec.json.decode(line, type=Report)


@contextmanager
def workload_in(process: Popen[str], settings: Settings) -> Iterator[WorkloadProcess]:
    """Run the workload during the block, and then check it.

    Args:
        process: Python, started with `PYTHON_ARGUMENTS` and with text pipes for stdin and stdout.
        settings: What the process does.
    """
    with process:
        try:
            workload = WorkloadProcess(process, settings)
            yield workload
            workload.finish()
        finally:
            process.kill()


def _print_report(workload: Workload, work: WorkLog, since_ns: int) -> None:
    report = Report(
        client_version=__version__,
        acknowledged_puts=workload.acknowledged_puts(),
        errors=[repr(error) for error in workload.errors],
        holds=workload.holds,
        work=work,
        longest_write_gap_s=workload.longest_write_gap_s(since_ns),
    )
    print(msgspec.json.encode(report).decode(), flush=True)


def _main() -> None:
    settings = msgspec.json.decode(sys.stdin.readline(), type=Settings)
    with ExitStack() as stack:
        clients = [
            stack.enter_context(Client(**options, timeout=TIMEOUT_S))
            for options in settings.clients
        ]
        kv = clients[0]
        if settings.own_lock:
            lock = kv.lock(settings.own_lock, ttl=LOCK_TTL_S)
            permit = stack.enter_context(lock)
        workload = Workload(
            [Recorder(client, number) for number, client in enumerate(clients)],
            watchers=[partial(native.watch, kv)] * 2 if settings.watches else [],
            contenders=[partial(native.hold_lock, kv)] if settings.contends else [],
            max_pause_s=settings.max_pause_s,
        )
        stack.enter_context(workload)
        recipes = RecipeLoad(kv)
        if settings.works:
            stack.enter_context(recipes.running())
        since_ns = 0
        for _line in sys.stdin:
            with recipes.expecting_progress() if settings.works else nullcontext():
                workload.wait_for_progress()
            if settings.own_lock:
                outcome = kv.txn([permit.held], [Do.put("guarded", settings.own_lock)])
                assert outcome.succeeded, f"the lock {settings.own_lock} was lost"
            _print_report(workload, recipes.log, since_ns)
            since_ns = time.perf_counter_ns()
    _print_report(workload, recipes.log, since_ns)


if __name__ == "__main__":
    _main()
