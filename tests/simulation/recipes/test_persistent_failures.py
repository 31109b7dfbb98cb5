"""A loop that waits without end logs what blocks it, and continues when that has been cured."""

import asyncio
from collections.abc import Iterator

import pytest

from dkv._limits import MS, SECOND
from dkv.client import Code, Invalid
from dkv.recipes import (
    AsyncCache,
    AsyncLeaderTask,
    AsyncRegistration,
    AsyncScheduledTask,
    AsyncSemaphore,
    AsyncWorkQueue,
)
from tests.simulation.recipes.application import Application, setter


@pytest.fixture
def app(caplog: pytest.LogCaptureFixture) -> Iterator[Application]:
    app = Application(caplog)
    with app.process:
        yield app


each_curable_cause = pytest.mark.parametrize(
    "code", [Code.BUSY, Code.DENIED, Code.CERTIFICATE_EXPIRED], ids=lambda code: code.name
)


@pytest.mark.parametrize(
    "code",
    [Code.RESULT_UNAVAILABLE, Code.DISK_LOW, Code.DENIED, Code.LEASE_LIMIT_EXCEEDED],
    ids=lambda code: code.name,
)
def test_worker(app: Application, code: Code) -> None:
    queue = AsyncWorkQueue(app.kv, "q")
    handled = asyncio.Event()
    app.run(queue.put("job"))
    with app.failing(code, "txn"):
        app.run(queue.worker(setter(handled)).start())
    app.world.run_until(handled.is_set)
    app.assert_logged("claim a job from queue 'q'", code)


def test_scheduled_task_tries_rarely_at_the_quota(app: Application) -> None:
    called = asyncio.Event()
    app.run(AsyncScheduledTask(app.kv, "job", setter(called), every=1).start())
    steps = app.process.loop.task_steps
    with app.failing(Code.QUOTA_EXCEEDED, "txn"):
        pass
    assert app.process.loop.task_steps - steps < 30
    app.world.run_until(called.is_set)
    app.assert_logged("run scheduled task 'job'", Code.QUOTA_EXCEEDED)


def test_worker_stops_at_a_request_that_can_never_succeed(app: Application) -> None:
    with app.failing(Code.TOO_LARGE, "txn"):
        worker = app.run(AsyncWorkQueue(app.kv, "q").worker(setter(asyncio.Event())).start())
    assert isinstance(worker.error, Invalid)


@each_curable_cause
def test_cache(app: Application, code: Code) -> None:
    cache = app.run(AsyncCache(app.kv, "c/").start())
    with app.failing(code, "watch"):
        assert not app.run(cache.sync(timeout=0.1))
    assert app.run(cache.sync())
    app.assert_logged("update the cache of 'c/'", code)


@each_curable_cause
def test_registration(app: Application, code: Code) -> None:
    registration = app.run(AsyncRegistration(app.kv, "web", "old").start())
    with app.failing(code, "put"):
        assert not app.run(registration.update("new", timeout=0.1))
    app.world.run(6 * SECOND)
    assert app.run(app.kv.get(registration.key)).text == "new"
    app.assert_logged("maintain the registration under 'web/'", code)


@each_curable_cause
def test_leader_task(app: Application, code: Code) -> None:
    elected = asyncio.Event()
    with app.failing(code, "txn"):
        app.run(AsyncLeaderTask(app.kv, "job", setter(elected)).start())
    app.world.run_until(elected.is_set)
    app.assert_logged("campaign for leader task 'job'", code)


LOCKS = {
    'lock "a"': lambda kv: kv.lock("a"),
    "semaphore 'a'": lambda kv: AsyncSemaphore(kv, "a", limit=1),
}
each_lock = pytest.mark.parametrize("description", LOCKS)


@each_lock
def test_contender_that_cannot_write(app: Application, description: str) -> None:
    lock = LOCKS[description](app.kv)
    app.run(app.run(lock.acquire()).release())
    with app.failing(Code.DISK_LOW, "txn"):
        waiter = app.process.start(lock.acquire())
    app.run(waiter)
    app.assert_logged(f"acquire {description}", Code.DISK_LOW)


@each_lock
def test_waiter_that_cannot_watch(app: Application, description: str) -> None:
    permit = app.run(LOCKS[description](app.kv).acquire())
    app.world.run(SECOND)
    with app.failing(Code.BUSY, "watch"):
        waiter = app.process.start(LOCKS[description](app.kv).acquire())
    app.run(permit.release())
    app.run(waiter)
    app.assert_logged(f"acquire {description}", Code.BUSY)


@each_lock
def test_holder_that_cannot_watch_its_key(app: Application, description: str) -> None:
    with app.failing(Code.BUSY, "watch"):
        app.run(LOCKS[description](app.kv).acquire())
    app.world.run(SECOND)
    app.assert_logged(f"watch the key of {description}", Code.BUSY)


@each_lock
def test_waiting_for_a_holder_is_not_a_failure(app: Application, description: str) -> None:
    app.run(LOCKS[description](app.kv).acquire())
    assert app.run(LOCKS[description](app.kv).acquire(timeout=6)) is None
    assert not app.retry_log()


def test_many_watches_cause_few_warnings(app: Application) -> None:
    watches = [app.run(app.kv.watch(f"key {number}")) for number in range(5)]
    with app.failing(Code.BUSY, "watch"):
        events = [app.process.start(watch.next()) for watch in watches]
    for number, event in enumerate(events):
        app.run(app.kv.put(f"key {number}", ""))
        app.run(event)
    assert app.retry_log() == [
        *["cannot continue a watch, retrying (busy): injected"] * 3,
        *["able to continue a watch again"] * 3,
    ]


def test_initial_keys_that_are_always_compacted(app: Application) -> None:
    app.process.engine.reply_us = 200 * MS
    with app.failing(Code.COMPACTED, "list"):
        watch = app.process.start(app.kv.watch(prefix="a/", initial=True))
    app.run(watch)
    app.assert_logged("continue a watch", Code.COMPACTED)


def test_lease_whose_renewals_are_too_slow(app: Application) -> None:
    app.process.engine.reply_us = 1_100 * MS
    grant = app.process.start(app.kv.lease(2))
    app.world.run(10 * SECOND)
    (warning,) = app.retry_log()
    assert "use a longer TTL" in warning
    app.process.engine.reply_us = MS
    assert app.run(grant).remaining
