"""No error of the application's code stops a recipe, unless it asks the program to end."""

import asyncio
import sys
from collections.abc import Callable, Coroutine, Iterator
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import anyio
import pytest
from greenlet import GreenletExit

from dkv.client import AsyncClient
from dkv.recipes import (
    AsyncCache,
    AsyncJob,
    AsyncLeaderTask,
    AsyncReadWriteLock,
    AsyncScheduledTask,
    AsyncSemaphore,
    AsyncWorkQueue,
    Cache,
    WorkQueue,
)
from dkv.recipes._base import invoke
from dkv.testing import MemoryCluster
from tests.support.client.falsy_error import FalsyError
from tests.support.waiting import async_wait_until
from tests.unit.dkv.recipes.either_client import Application, with_either_client

DAY = 86_400


class Panic(BaseException):
    """Like `gevent.Timeout`, or the panic of a Rust extension."""


class TrioCancelled(BaseException):
    """Stands in for `trio.Cancelled`."""


def group(*members: BaseException) -> BaseException:
    return BaseExceptionGroup("tasks", members)


# The error, what it does to a job in its `with` block, and what it does in an asyncio recipe: it is
# a failure, or an exception leaves the event loop. None marks the end of that task alone.
RULES = [
    (ValueError(), "retried", "failure"),
    (FalsyError(), "retried", "failure"),
    (group(ValueError(), group(KeyError())), "retried", "failure"),
    (KeyboardInterrupt(), "released", KeyboardInterrupt()),
    (SystemExit(), "released", SystemExit()),
    (SystemExit(0), "released", SystemExit(0)),
    (SystemExit(""), "interrupted", SystemExit("")),
    (SystemExit(3), "interrupted", SystemExit(3)),
    (asyncio.CancelledError(), "released", None),
    (GeneratorExit(), "released", None),
    (group(Panic(), group(KeyboardInterrupt())), "released", KeyboardInterrupt()),
    (group(ValueError(), SystemExit(0)), "released", SystemExit(0)),
    (group(GreenletExit(), group(SystemExit(3))), "interrupted", SystemExit(3)),
    (GreenletExit(), "released", "failure"),
    (TrioCancelled(), "released", "failure"),
    (group(asyncio.CancelledError(), group(TrioCancelled())), "released", "failure"),
    (group(asyncio.CancelledError(), ValueError()), "interrupted", "failure"),
    (Panic(), "interrupted", "failure"),
]


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[MemoryCluster]:
    monkeypatch.setitem(sys.modules, "trio", SimpleNamespace(Cancelled=TrioCancelled))
    with MemoryCluster() as cluster:
        yield cluster


def raiser(error: BaseException) -> Callable[..., None]:
    def fail(*_arguments: object) -> None:
        raise error

    return fail


def run_until_exit(main: Coroutine[Any, Any, None]) -> None:
    with asyncio.Runner() as runner:
        # asyncio logs the task that has exited once it is collected, which may be in another test.
        runner.get_loop().set_exception_handler(lambda _loop, _context: None)
        runner.run(main)


async def fail_in_worker(kv: AsyncClient, _cluster: MemoryCluster, fail: Any) -> None:
    queue = AsyncWorkQueue(kv, "worker", max_attempts=2, retry_delay=0)
    await queue.put("job")
    async with queue.worker(fail):
        while not await queue.dead_letters.count():
            pass


async def fail_in_scheduled_task(kv: AsyncClient, cluster: MemoryCluster, fail: Any) -> None:
    async with AsyncScheduledTask(kv, "task", fail, every=DAY, max_attempts=2, retry_delay=0):
        cluster.advance(DAY)
        while (await kv.get("task")).json().get("last_run", {}).get("attempt") != 2:
            pass


async def fail_in_leader_task(kv: AsyncClient, _cluster: MemoryCluster, fail: Any) -> None:
    calls = []
    async with AsyncLeaderTask(kv, "leader", lambda _: fail(calls.append(1)), restart_delay=0.001):
        await async_wait_until(lambda: len(calls) > 1, "the function runs again")


@pytest.mark.parametrize(("error", "in_block", "in_recipe"), RULES, ids=[repr(r[0]) for r in RULES])
def test_rules(
    cluster: MemoryCluster,
    caplog: pytest.LogCaptureFixture,
    error: BaseException,
    in_block: str,
    in_recipe: BaseException | str | None,
) -> None:
    error = deepcopy(error)
    queue = WorkQueue(cluster.client(), "block", retry_delay=0)
    queue.put("job")
    with pytest.raises(type(error)) as raised, queue.claim():
        raise error
    assert raised.value is error
    with queue.claim() as job:
        outcomes = {"retried": (2, False), "released": (1, False), "interrupted": (1, True)}
        assert (job.attempt, job.interrupted) == outcomes[in_block]

    async def run(scenario: Any) -> None:
        async with cluster.async_client() as kv, asyncio.timeout(20):
            await scenario(kv, cluster, raiser(error))

    for scenario in fail_in_worker, fail_in_scheduled_task, fail_in_leader_task:
        caplog.clear()
        if in_recipe == "failure":
            asyncio.run(run(scenario))
            assert error in [record.exc_info[1] for record in caplog.records if record.exc_info]
        elif in_recipe is not None:
            with pytest.raises(type(in_recipe)) as raised:
                run_until_exit(run(scenario))
            assert raised.value.args == in_recipe.args
    if isinstance(in_recipe, SystemExit):
        with WorkQueue(cluster.client(), "worker").claim() as job:
            assert (job.attempt, job.interrupted) == (1, True)


@pytest.mark.parametrize("error", [SystemExit(3), KeyboardInterrupt()], ids=repr)
def test_exit_of_anyios_child_task_lets_the_loop_clean_up(
    cluster: MemoryCluster, error: BaseException
) -> None:
    leader_calls: list[Any] = []
    cleaned_up = asyncio.Event()

    async def stop() -> None:
        raise error

    async def lead(_leadership: object) -> None:
        leader_calls.append(asyncio.current_task())
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(stop)

    async def run() -> None:
        with suppress(asyncio.CancelledError):
            async with cluster.async_client() as kv, AsyncLeaderTask(kv, "leader", lead):
                await asyncio.Event().wait()
        await asyncio.wait(leader_calls)
        cleaned_up.set()

    with pytest.raises(type(error)):
        run_until_exit(run())
    assert cleaned_up.is_set()


def test_exit_in_a_group_stops_the_loop_from_a_cancelled_call(cluster: MemoryCluster) -> None:
    async def lead(_leadership: object) -> None:
        try:
            try:
                has_started.set()
                await asyncio.Event().wait()
            finally:
                sys.exit(3)
        except SystemExit as error:
            raise group(error) from None

    async def run() -> None:
        async with cluster.async_client() as kv, AsyncLeaderTask(kv, "leader", lead):
            await has_started.wait()

    has_started = asyncio.Event()
    with pytest.raises(SystemExit, match="3"):
        run_until_exit(run())


@with_either_client
async def test_any_failure_of_decode_is_an_error_of_its_key(app: Application) -> None:
    def decode(value: bytes) -> None:
        try:
            raise errors[int(value)]
        except Panic as panic:
            raise group(panic) from None

    errors = [GreenletExit(), asyncio.CancelledError(), GeneratorExit(), Panic()]
    if not app.is_async:
        errors += [SystemExit(1), group(SystemExit())]
    reported: dict[str, Exception] = {}
    cache = await app.start("Cache", "app/", decode=decode, on_error=reported.__setitem__)
    for number in range(len(errors)):
        app.admin.put(f"app/{number}", str(number))
    await invoke(cache.sync)
    assert cache.errors == reported
    assert [type(error) for error in reported.values()] == len(errors) * [RuntimeError]
    assert reported["0"].__cause__ is errors[0]
    assert "(GreenletExit); store a valid value" in app.log.text
    causes = [error.__cause__ for error in reported.values()]
    assert not any(error.__traceback__ for error in [*reported.values(), *causes, *errors])


def test_ctrl_c_in_decode_does_not_make_a_value_invalid(cluster: MemoryCluster) -> None:
    kv = cluster.client()
    kv.put("app/a", "")
    with pytest.raises(RuntimeError, match="KeyboardInterrupt"):
        Cache(kv, "app/", decode=raiser(KeyboardInterrupt())).start()


def test_error_of_decode_may_be_immutable(cluster: MemoryCluster) -> None:
    @dataclass(frozen=True)
    class FrozenError(Exception):
        pass

    kv = cluster.client()
    kv.put("app/a", "")
    with Cache(kv, "app/", decode=raiser(FrozenError()), skip_invalid=True) as cache:
        assert cache.errors["a"].__traceback__ is None


@pytest.mark.parametrize("argument", ["decode", "on_change"])
def test_exit_in_a_group_leaves_an_asyncio_cache(cluster: MemoryCluster, argument: str) -> None:
    async def run() -> None:
        async with cluster.async_client() as kv:
            await kv.put("app/a", "")
            await AsyncCache(kv, "app/", **{argument: raiser(group(SystemExit(3)))}).start()

    with pytest.raises(SystemExit, match="3"):
        run_until_exit(run())


@pytest.mark.parametrize(
    "create",
    [
        lambda kv, on_lost: AsyncSemaphore(kv, "a", 1, on_lost=on_lost),
        lambda kv, on_lost: AsyncReadWriteLock(kv, "a", on_lost=on_lost).write(),
    ],
    ids=["semaphore", "read-write lock"],
)
@pytest.mark.parametrize("error_type", [Panic, asyncio.CancelledError])
def test_lease_is_revoked_after_any_failure_of_on_lost(
    cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch, create: Any, error_type: type
) -> None:
    async def run() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _loop, what: reports.append(what))
        async with cluster.async_client() as kv:
            await create(kv, raiser(error_type())).acquire()
            (item,) = admin.list("a/")
            await kv.delete(item.key)
            await async_wait_until(lambda: not admin.lease_info(item.lease), "it is revoked")

    monkeypatch.setattr("dkv.recipes._permit._WATCH_DELAY_S", 0)
    admin = cluster.client()
    reports: list[dict[str, Any]] = []
    asyncio.run(run())
    assert [type(report["exception"]) for report in reports] == [error_type]


@pytest.mark.parametrize("error", [SystemExit(3), group(ValueError(), SystemExit(3))], ids=repr)
def test_exit_in_on_lost_stops_the_loop(
    cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch, error: BaseException
) -> None:
    async def run() -> None:
        async with cluster.async_client() as kv:
            permit = await AsyncSemaphore(kv, "a", 1, on_lost=raiser(error)).acquire()
            await kv.delete_prefix("a/")
            await permit.lost.wait()

    monkeypatch.setattr("dkv.recipes._permit._WATCH_DELAY_S", 0)
    with pytest.raises(SystemExit, match="3"):
        run_until_exit(run())


def test_generator_exit_is_not_a_failure(
    cluster: MemoryCluster, caplog: pytest.LogCaptureFixture
) -> None:
    async def handle(job: AsyncJob) -> None:
        attempts.append(job.attempt)
        if len(attempts) == 1:
            tasks.append(asyncio.current_task())
            raise GeneratorExit

    async def run() -> None:
        async with cluster.async_client() as kv:
            queue = AsyncWorkQueue(kv, "queue", retry_delay=0)
            await queue.put("job")
            async with queue.worker(handle):
                await async_wait_until(lambda: len(attempts) > 1, "the job runs again")

    attempts: list[int] = []
    tasks: list[Any] = []
    asyncio.run(run())
    assert attempts == [1, 1]
    assert isinstance(tasks[0].exception(), GeneratorExit)
    assert "failed" not in caplog.text
