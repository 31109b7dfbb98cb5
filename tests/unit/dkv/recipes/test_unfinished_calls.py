"""No recipe counts a call as done that has only created a coroutine or a generator."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import lru_cache, partial, wraps
from typing import Any

import pytest

from dkv.recipes._base import invoke
from dkv.recipes._checks import check_has_run
from tests.support.waiting import async_wait_until
from tests.unit.dkv.recipes.either_client import Application, with_either_client

DAY = 86_400


def generator(_argument: object) -> Iterator[None]:
    yield


async def async_generator(_argument: object) -> AsyncIterator[None]:
    yield


async def coroutine(_argument: object) -> None:
    pass


async def forgets_await(argument: object) -> object:
    return coroutine(argument)


def decorated(function: Callable[..., Any], finish: Callable[[Any], Any] = lambda x: x) -> Any:
    return wraps(function)(lambda *args: finish(function(*args)))


def exhaust(steps: Iterator[None]) -> Iterator[None]:
    list(steps)
    return steps


def map_on_threads(_argument: object) -> Iterator[str]:
    with ThreadPoolExecutor(1) as pool:
        return pool.map(str, range(3))


class Handler:
    def __call__(self, _argument: object) -> Iterator[None]:
        yield

    @decorated
    def method(self, _argument: object) -> Iterator[None]:
        yield


@pytest.mark.parametrize(
    "function",
    [
        generator,
        decorated(partial(decorated(generator))),
        partial(lru_cache(generator)),
        wraps(generator)(partial(lambda function, argument: function(argument), generator)),
        wraps(print)(lambda _argument: (yield)),
        Handler(),
        Handler().method,
        lambda argument: async_generator(argument),
        lambda argument: coroutine(argument),
    ],
)
def test_call_whose_body_has_not_run_fails(function: Callable[[object], object]) -> None:
    with pytest.raises(TypeError, match="its body has not run"):
        check_has_run(function, function(None))


@pytest.mark.parametrize(
    "function",
    [
        str,
        map_on_threads,
        lambda _argument: (number for number in range(3)),
        decorated(generator, list),
        decorated(generator, exhaust),
        decorated(coroutine, asyncio.run),
    ],
)
def test_other_results_are_ignored(function: Callable[[object], object]) -> None:
    check_has_run(function, function(None))


def unfinished_functions(app: Application) -> list[Callable[[object], object]]:
    return [generator, async_generator, forgets_await if app.is_async else decorated(coroutine)]


@with_either_client
async def test_worker_fails_the_job(app: Application) -> None:
    queue = app.create("WorkQueue", "app/queue", max_attempts=1)
    for number, handler in enumerate(unfinished_functions(app), start=1):
        await invoke(queue.put, "job")
        worker = await invoke(queue.worker(handler).start)
        while await invoke(queue.count):
            pass
        await invoke(worker.close)
        assert await invoke(queue.dead_letters.count) == number
        assert app.log.text.count("its body has not run;") == number


@with_either_client
async def test_handler_may_return_the_jobs_own_call(app: Application) -> None:
    async def forgets_to_await_ack(job: Any) -> object:
        calls.append(job.ack())
        return calls[-1]

    calls: list[Any] = []
    queue = app.create("WorkQueue", "app/queue", max_attempts=1)
    await invoke(queue.put, "job")
    handler = forgets_to_await_ack if app.is_async else lambda job: job.ack()
    worker = await invoke(queue.worker(handler).start)
    while await invoke(queue.count):
        pass
    await invoke(worker.close)
    for call in calls:
        call.close()  # Only avoids Python's warning.
    assert await invoke(queue.dead_letters.count) == 0


@with_either_client
async def test_scheduled_task_fails_the_run(app: Application) -> None:
    for number, function in enumerate(unfinished_functions(app)):
        await app.start("ScheduledTask", f"app/job{number}", function, every=DAY)
    app.cluster.advance(DAY)

    def errors() -> list[object]:
        records = [app.admin.get(f"app/job{number}").json() for number in range(3)]
        return [record.get("last_run", {}).get("error") for record in records]

    await async_wait_until(lambda: errors() == 3 * ["TypeError"], "the runs have failed")


@with_either_client
async def test_leader_task_logs_the_failure(app: Application) -> None:
    for number, function in enumerate(unfinished_functions(app)):
        await app.start("LeaderTask", f"app/task{number}", function, restart_delay=DAY)
    await async_wait_until(
        lambda: app.log.text.count("its body has not run;") == 3, "the failures are logged"
    )
