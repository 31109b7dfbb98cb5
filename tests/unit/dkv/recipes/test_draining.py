"""Closing a worker or a scheduled task lets its work finish, unless the application insists."""

import asyncio
import re
import signal
import threading
from collections.abc import Callable, Iterator
from queue import SimpleQueue
from typing import Any

import pytest

from dkv import Client
from dkv.recipes import Job, WorkQueue
from dkv.recipes._work_queue.worker import threads
from dkv.testing import MemoryCluster
from tests.support.waiting import WAIT_TIMEOUT_S, async_wait_until, wait_until
from tests.unit.dkv.recipes.either_client import Application, with_either_client

DAY = 86_400
TTL_S = 600
RECIPES = ("worker", "scheduled task")


class Work:
    """A recipe with one call in progress, which lasts until `finish`, or is told to stop."""

    def __init__(self, app: Application) -> None:
        self.app = app
        self.events: list[str] = []
        self.closes_recipe = False
        self.recipe: Any = None
        self._may_finish = False

    async def start(self, kind: str) -> None:
        app = self.app
        app.log.clear()
        function = self._work_in_task if app.is_async else self._work_on_thread
        if kind == "worker":
            queue = WorkQueue(app.admin, "app/queue")
            self.name = f"job {queue.put('job')}"
            self.recipe = app.create("WorkQueue", "app/queue", ttl=TTL_S).worker(function)
            await self.call(self.recipe.start)
        else:
            self.name = "attempt 1 of the run"
            self.recipe = app.create("ScheduledTask", "app/task", function, every=DAY, ttl=TTL_S)
            await self.call(self.recipe.start)
            app.cluster.advance(DAY)
        await async_wait_until(lambda: self.events, "the work has started")

    def call(self, method: Callable[..., Any], *args: object) -> asyncio.Task[Any]:
        return asyncio.create_task(
            method(*args) if self.app.is_async else asyncio.to_thread(method, *args)
        )

    async def wait_for_drain(self) -> None:
        message = f"is closing, and waits for {self.name}"
        await async_wait_until(lambda: message in self.app.log.text, "the wait is logged")

    def finish(self) -> None:
        self._may_finish = True

    async def _work_in_task(self, _argument: object) -> None:
        if self.closes_recipe:
            await self.recipe.close()
            await asyncio.create_task(self.recipe.close())
        self.events.append("started")
        try:
            await async_wait_until(lambda: self._may_finish, "the work may finish")
        except asyncio.CancelledError:
            self.events.append("ended")
            raise
        self.events.append("finished")

    def _work_on_thread(self, argument: Any) -> None:
        if self.closes_recipe:
            self.recipe.close()
            self.recipe.close()
        self.events.append("started")
        stop = argument.lost if isinstance(argument, Job) else argument.stopping
        wait_until(lambda: self._may_finish or stop.is_set(), "the work may finish")
        self.events.append("ended" if stop.is_set() else "finished")


@with_either_client
async def test_second_close_ends_the_work(app: Application) -> None:
    for kind in RECIPES:
        work = Work(app)
        await work.start(kind)
        first = work.call(work.recipe.close)
        await work.wait_for_drain()
        assert work.events == ["started"]
        await asyncio.gather(first, work.call(work.recipe.close))
        await async_wait_until(lambda work=work: "ended" in work.events, "the work has ended")
        assert f"ends {work.name}" in app.log.text
        assert "because it was closed again" in app.log.text
    assert WorkQueue(app.admin, "app/queue").count() == 1


@with_either_client
async def test_leaving_the_block_is_a_second_close_only_after_an_interrupt(
    app: Application,
) -> None:
    for kind in RECIPES:
        for error_type, outcome in (
            (None, "finished"),
            (ValueError, "finished"),
            (KeyboardInterrupt, "ended"),
        ):
            work = Work(app)
            await work.start(kind)
            first = work.call(work.recipe.close)
            await work.wait_for_drain()
            leave = work.recipe.__aexit__ if app.is_async else work.recipe.__exit__
            second = work.call(leave, error_type, None, None)
            await asyncio.wait([second], timeout=0.02 if outcome == "finished" else None)
            work.finish()
            await asyncio.gather(first, second)
            assert work.events == ["started", outcome]


@with_either_client
async def test_one_close_after_leaving_the_block_ends_nothing(app: Application) -> None:
    for kind in RECIPES:
        work = Work(app)
        await work.start(kind)
        leave = work.recipe.__aexit__ if app.is_async else work.recipe.__exit__
        first = work.call(leave, None, None, None)
        await work.wait_for_drain()
        second = work.call(work.recipe.close)
        await asyncio.wait([second], timeout=0.02)
        work.finish()
        await asyncio.gather(first, second)
        assert work.events == ["started", "finished"]


@with_either_client
async def test_close_from_the_work_neither_waits_nor_counts(app: Application) -> None:
    for kind in RECIPES:
        work = Work(app)
        work.closes_recipe = True
        await work.start(kind)
        closing = work.call(work.recipe.close)
        await work.wait_for_drain()
        await asyncio.wait([closing], timeout=0.02)
        work.finish()
        await closing
        assert work.events == ["started", "finished"]
    assert WorkQueue(app.admin, "app/queue").count() == 0


@with_either_client
async def test_closing_the_client_ends_the_job_and_says_so(app: Application) -> None:
    work = Work(app)
    await work.start("worker")
    await work.call(app.kv.close)
    await async_wait_until(lambda: "ended" in work.events, "the work has ended")
    # A handler that was about to resume is cancelled before the worker learns of the loss.
    assert re.search(f"(lost the claim|the handler) of <{work.name} .* was cancelled", app.log.text)


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[MemoryCluster]:
    monkeypatch.setattr(threads, "BRIEF_WAIT_S", 0)
    with MemoryCluster() as cluster:
        yield cluster


class StubbornJob:
    """A job whose thread ignores `lost`, in a worker that has been closed."""

    def __init__(self, cluster: MemoryCluster) -> None:
        self.kv: Client = cluster.client(timeout=WAIT_TIMEOUT_S)
        self.rival = WorkQueue(cluster.client(timeout=WAIT_TIMEOUT_S), "q")
        self.finish = threading.Event()
        self.rival.put("job")
        jobs: SimpleQueue[Job] = SimpleQueue()
        queue = WorkQueue(self.kv, "q", ttl=TTL_S)
        self.worker = queue.worker(
            lambda job: (jobs.put(job), self.finish.wait()), shutdown_timeout=0
        )
        with self.worker:
            self.job = jobs.get()


def test_job_stays_claimed_until_its_thread_has_returned(cluster: MemoryCluster) -> None:
    stubborn = StubbornJob(cluster)
    assert stubborn.job.lost.is_set()
    cluster.advance(2 * TTL_S)
    assert not stubborn.rival.claim(timeout=0)
    stubborn.finish.set()
    with stubborn.rival.claim(timeout=WAIT_TIMEOUT_S) as job:
        assert (job.attempt, job.interrupted) == (1, False)


def test_job_can_be_acknowledged_after_it_was_told_to_stop(cluster: MemoryCluster) -> None:
    stubborn = StubbornJob(cluster)
    stubborn.job.ack()
    stubborn.finish.set()
    assert stubborn.rival.count() == 0


def test_claim_of_a_running_thread_expires_with_a_closed_client(cluster: MemoryCluster) -> None:
    stubborn = StubbornJob(cluster)
    stubborn.kv.close()
    assert not stubborn.rival.claim(timeout=0)
    stubborn.finish.set()
    cluster.advance(2 * TTL_S)
    with stubborn.rival.claim(timeout=0) as job:
        assert (job.attempt, job.interrupted) == (1, True)


@pytest.mark.posix("it sends a signal")
def test_interrupted_close_ends_the_job(
    cluster: MemoryCluster, caplog: pytest.LogCaptureFixture, request: pytest.FixtureRequest
) -> None:
    # A shell starts its background jobs with SIGINT ignored.
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    request.addfinalizer(lambda: signal.signal(signal.SIGINT, previous))

    def handle(job: Job) -> None:
        started.set()
        wait_until(lambda: "is closing" in caplog.text, "the worker is being closed")
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
        job.lost.wait(WAIT_TIMEOUT_S)

    started = threading.Event()
    queue = WorkQueue(cluster.client(timeout=WAIT_TIMEOUT_S), "q", ttl=TTL_S)
    job_id = queue.put("job")
    with pytest.raises(KeyboardInterrupt), queue.worker(handle):
        started.wait()
    with queue.claim(timeout=WAIT_TIMEOUT_S):
        assert f"ends job {job_id} of queue 'q', because its `close` was interrupted" in caplog.text
