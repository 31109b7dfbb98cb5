"""A blocking function's result and error stay on its thread, because freeing them runs its code."""

import gc
import logging
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

import pytest

from dkv._compat.gevent import SharedEvent
from dkv.client import Client
from dkv.recipes import Cache, LeaderTask, ScheduledTask, WorkQueue
from dkv.testing import MemoryCluster
from tests.support.client.falsy_error import FalsyError
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

DAY = 86_400
RECIPES = ["worker", "scheduled task", "leader task", "cache"]
MESSAGES = {
    "worker": "attempt 1> failed",
    "scheduled task": "scheduled task 'task': attempt 1 of the run due at ",
    "leader task": "the function of leader task 'leader' has failed",
    "cache": "cache of 'app/': `on_change` raised ",
}
last_error: ContextVar[BaseException] = ContextVar("last_error")


class Panic(BaseException):
    """Like `gevent.Timeout`, or the panic of a Rust extension."""


@dataclass
class Trial:
    """One call of a function that leaves a half-read generator behind.

    Attributes:
        events: What has happened, and whether that was on the function's thread.
        cleanup: What the generator's `finally` block does with the function's argument.
    """

    cluster: MemoryCluster
    kv: Client
    events: list[tuple[str, bool]] = field(default_factory=list)
    messages: list[str] = field(default_factory=list)
    thread: threading.Thread | None = None
    cleanup: Callable[[Any], object] = lambda _argument: None

    def record(self, event: str) -> None:
        self.events.append((event, threading.current_thread() is self.thread))

    def create(self, recipe: str, end: Callable[[], object]) -> AbstractContextManager[Any]:
        def read_rows(argument: object) -> Iterator[int]:
            try:
                yield from range(9)
            finally:
                self.cleanup(argument)
                self.record("cleanup")

        def function(argument: object) -> object:
            self.thread = threading.current_thread()
            rows = read_rows(argument)
            next(rows)
            end()
            return rows

        if recipe == "worker":
            queue = WorkQueue(self.kv, "queue", retry_delay=300)
            queue.put("job")
            return queue.worker(function, shutdown_timeout=0)
        if recipe == "scheduled task":
            return ScheduledTask(self.kv, "task", function, every=DAY)
        if recipe == "leader task":
            return LeaderTask(self.kv, "leader", function, restart_delay=9 * DAY)
        return Cache(self.kv, "app/", on_change=function).start(wait=False)

    def run(self, recipe: str, end: Callable[[], object]) -> None:
        with self.create(recipe, end):
            if recipe == "scheduled task":
                self.cluster.advance(DAY)
            wait_until(lambda: "cleanup" in dict(self.events), "cleanup", interval_s=0.001)
            assert self.thread is not None
            self.thread.join()

    def report(self, record: logging.LogRecord) -> bool:
        """Treat a failure as Sentry does: read all variables, and keep the error in the context."""
        if record.levelno == logging.ERROR:
            self.record("log")
            self.messages.append(logging.Formatter().format(record))
            if record.exc_info and (error := record.exc_info[1]):
                last_error.set(error)
                frames = traceback.walk_tb((error.__cause__ or error).__traceback__)
                assert "rows" in [name for frame, _line in frames for name in frame.f_locals]
        return False  # pytest's handlers would keep the record.


@pytest.fixture
def trial(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Iterator[Trial]:
    with MemoryCluster() as cluster:
        trial = Trial(cluster, cluster.client())
        monkeypatch.setattr(logging.getLogger("dkv.recipes"), "filters", [trial.report])
        gc.disable()
        try:
            yield trial
        finally:
            gc.enable()
    assert not capsys.readouterr().err  # An error of `report` would be printed.


def fail() -> None:
    raise ValueError("a stored value")


def panic() -> None:
    raise Panic


@pytest.mark.parametrize("recipe", RECIPES)
def test_result_is_freed_on_the_functions_thread(trial: Trial, recipe: str) -> None:
    trial.run(recipe, lambda: None)
    assert trial.events == [("cleanup", True)]


@pytest.mark.parametrize("recipe", RECIPES)
@pytest.mark.parametrize("cause", ["exception", "panic", "request", "background request"])
def test_error_is_logged_and_freed_on_the_functions_thread(
    trial: Trial, recipe: str, cause: str
) -> None:
    causes = {
        "exception": fail,
        "panic": panic,
        "request": lambda: trial.kv.put("key", "", lease=404),
        "background request": lambda: WorkQueue(trial.kv, "other").put(bytes(3_000_000)),
    }
    trial.run(recipe, causes[cause])
    assert trial.events == [("log", True), ("cleanup", True)]
    assert MESSAGES[recipe] in trial.messages[0]


@pytest.mark.parametrize("recipe", ["worker", "scheduled task", "leader task"])
def test_falsy_error_is_logged_with_its_traceback(trial: Trial, recipe: str) -> None:
    def fail_with_falsy_error() -> None:
        raise FalsyError("no rows")

    trial.run(recipe, fail_with_falsy_error)
    assert "in fail_with_falsy_error" in trial.messages[0]
    assert trial.messages[0].endswith("FalsyError: no rows")


@pytest.mark.parametrize("cause", ["request", "block"])
def test_background_thread_drops_an_error_before_it_wakes_the_caller(
    trial: Trial, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    def end() -> None:
        if cause == "request":
            monkeypatch.setattr(SharedEvent, "set", set_and_lose_the_processor)
            queue.put(bytes(3_000_000))
        with queue.claim():
            monkeypatch.setattr(SharedEvent, "set", set_and_lose_the_processor)
            fail()

    def set_and_lose_the_processor(event: SharedEvent) -> None:
        monkeypatch.setattr(SharedEvent, "set", set_event)
        set_event(event)
        assert trial.thread is not None
        trial.thread.join(WAIT_TIMEOUT_S)

    set_event = SharedEvent.set
    queue = WorkQueue(trial.kv, "other")
    queue.put("job")
    trial.run("worker", end)
    assert trial.events == [("log", True), ("cleanup", True)]


@pytest.mark.parametrize("recipe", ["worker", "scheduled task", "leader task"])
@pytest.mark.parametrize("end", [fail, lambda: None], ids=["raises", "returns"])
def test_cleanup_runs_after_stopping_and_before_the_release(
    trial: Trial, recipe: str, end: Callable[[], None]
) -> None:
    def cleanup(argument: Any) -> None:
        if recipe != "worker":
            observed.append(argument.stopping.is_set())
        # These requests give the background thread the chance to release the claim or lock.
        for _ in range(3):
            WorkQueue(trial.kv, "other").put("job")
        observed.append(bool(trial.kv.txn([argument.held])))

    observed: list[bool] = []
    trial.cleanup = cleanup
    trial.run(recipe, end)
    assert set(observed) == {True}


@pytest.mark.parametrize(
    ("end", "type_name"), [(fail, "ValueError"), (lambda: sys.exit(1), "RuntimeError")]
)
def test_record_names_the_type_of_the_error(
    trial: Trial, end: Callable[[], None], type_name: str
) -> None:
    trial.run("scheduled task", end)
    assert trial.kv.get("task").json()["last_run"]["error"] == type_name


def test_call_has_failed_even_if_logging_raises(
    trial: Trial, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def report(record: logging.LogRecord) -> None:
        if record.levelno == logging.ERROR:
            panic()

    monkeypatch.setattr(logging.getLogger("dkv.recipes"), "filters", [report])
    trial.run("scheduled task", fail)
    assert trial.events == [("cleanup", True)]
    assert trial.kv.get("task").json()["last_run"]["error"] == "ValueError"
    printed = capsys.readouterr().err
    assert "Panic" in printed
    assert "a stored value" not in printed


@pytest.mark.parametrize("recipe", ["worker", "cache"])
def test_abandoned_call_logs_nothing(trial: Trial, recipe: str) -> None:
    def end() -> None:
        is_closed.wait(WAIT_TIMEOUT_S)
        fail()

    is_closed = threading.Event()
    with trial.create(recipe, end):
        thread = wait_until(lambda: trial.thread, "the call starts", interval_s=0.001)
    is_closed.set()
    thread.join()
    assert trial.events == [("cleanup", True)]
