"""A producer, a worker and scheduled tasks, which processes of several releases run together."""

import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from itertools import cycle
from secrets import token_hex
from threading import Event

import msgspec

from dkv.client import Client
from dkv.recipes import Job, ScheduledRun, ScheduledTask, WorkQueue
from tests.support.waiting import wait_until
from tests.support.workload.checks import Hold, check_mutual_exclusion
from tests.support.workload.runner import LOCK_TTL_S, TIMEOUT_S

QUEUE = "jobs"
_SHARED_SCHEDULE = "schedules/shared"
_RUNS_BY_KIND = {"plain": 1, "delayed": 1, "unique": 1, "retried": 2}
_PAUSE_S = 0.2


class WorkLog(msgspec.Struct):
    """What one process has done.

    Attributes:
        added_jobs: The kind of each job that it has added, by id.
        job_runs: Its attempts at any process's jobs. The holder is the job's id.
        scheduled_runs: Its runs of the shared schedule. The holder is the due time.
        own_runs: Likewise for its own schedule. It might never win a run of the shared one.
    """

    added_jobs: dict[str, str] = {}
    job_runs: list[Hold] = []
    scheduled_runs: list[Hold] = []
    own_runs: list[Hold] = []


class RecipeLoad:
    """One process's share of the work. Only `check_work` can check it, with all the others."""

    def __init__(self, kv: Client) -> None:
        self.log = WorkLog()
        self._kv = kv
        self._queue = WorkQueue(kv, QUEUE, ttl=LOCK_TTL_S)
        self._stopping = Event()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Work during the block, and then until this process's jobs are finished."""
        with (
            self._queue.worker(self._handle, concurrency=2),
            self._schedule(_SHARED_SCHEDULE, self.log.scheduled_runs),
            self._schedule(f"schedules/{token_hex(4)}", self.log.own_runs),
            ThreadPoolExecutor(1) as pool,
        ):
            self._producer = pool.submit(self._produce)
            try:
                yield
            finally:
                self._stopping.set()
            self._producer.result()
            self._wait_until(self._are_own_jobs_finished, "the last jobs are finished")

    @contextmanager
    def expecting_progress(self) -> Iterator[None]:
        """Wait after the block until each part has done something since the block's start."""
        counts: dict[str, Callable[[], int]] = {
            "a job is added": lambda: len(self.log.added_jobs),
            "the worker runs a job": lambda: len(self.log.job_runs),
            "the process's own schedule runs": lambda: len(self.log.own_runs),
            "any replica runs the shared schedule": self._read_last_token,
        }
        before = {description: count() for description, count in counts.items()}
        yield
        for description, count in counts.items():
            self._wait_until(lambda: count() > before[description], description)  # noqa: B023

    def _produce(self) -> None:
        for kind in cycle(_RUNS_BY_KIND):
            if self._stopping.wait(_PAUSE_S):
                return
            delay = _PAUSE_S if kind == "delayed" else None
            unique = token_hex(8) if kind == "unique" else None
            self.log.added_jobs[str(self._queue.put(kind, delay=delay, unique=unique))] = kind

    def _handle(self, job: Job) -> None:
        self.log.job_runs.append(_work(job.id))
        if job.attempt < _RUNS_BY_KIND[job.text]:
            job.retry(_PAUSE_S)

    def _schedule(self, name: str, runs: list[Hold]) -> ScheduledTask:
        return ScheduledTask(self._kv, name, partial(_run, runs), every=1, ttl=LOCK_TTL_S)

    def _read_last_token(self) -> int:
        record = self._kv.get(_SHARED_SCHEDULE)
        assert record is not None
        return int(record.json().get("last_run", {}).get("token", 0))

    def _are_own_jobs_finished(self) -> bool:
        return not any(job.id in self.log.added_jobs for job in self._queue.list(limit=1_000))

    def _wait_until(self, condition: Callable[[], bool], description: str) -> None:
        def check() -> bool:
            if self._producer.done():
                self._producer.result()
            return condition()

        wait_until(check, description, timeout_s=TIMEOUT_S, interval_s=_PAUSE_S)


def _run(runs: list[Hold], run: ScheduledRun) -> None:
    runs.append(_work(run.due.isoformat()))


def _work(name: str) -> Hold:
    start_s = time.monotonic()
    time.sleep(_PAUSE_S / 2)
    return Hold(start_s, time.monotonic(), name)


def check_work(logs: Sequence[WorkLog]) -> None:
    """Check that nothing was lost, was repeated, or ran in two places at once."""
    runs_by_job = defaultdict(list)
    for log in logs:
        for run in log.job_runs:
            runs_by_job[run.holder].append(run)
    expected = {job: _RUNS_BY_KIND[kind] for log in logs for job, kind in log.added_jobs.items()}
    actual = {job: len(runs) for job, runs in runs_by_job.items()}
    assert actual == expected, f"wrong numbers of runs: {actual.items() ^ expected.items()}"
    for runs in runs_by_job.values():
        check_mutual_exclusion(runs)
    shared_runs = [run for log in logs for run in log.scheduled_runs]
    for runs in (shared_runs, *(log.own_runs for log in logs)):
        check_mutual_exclusion(runs)
        due_times = [run.holder for run in sorted(runs)]
        assert due_times == sorted(set(due_times)), "a scheduled run was repeated"
