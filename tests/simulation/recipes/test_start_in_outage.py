"""With `wait=False`, a recipe starts while the cluster is down, and works once it is back."""

import asyncio
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from dkv import Code, Invalid, Unavailable
from dkv._limits import MS, SECOND
from dkv.recipes import (
    AsyncCache,
    AsyncDiscovery,
    AsyncLeaderTask,
    AsyncRegistration,
    AsyncWorkQueue,
)
from tests.simulation.recipes.application import Application, setter

each_recipe = pytest.mark.parametrize(
    "kind", ["cache", "discovery", "registration", "leader task", "worker"]
)


@pytest.fixture
def app(caplog: pytest.LogCaptureFixture) -> Iterator[Application]:
    app = Application(caplog)
    with app.process:
        app.run(app.kv.put("config/colour", "blue"))
        app.run(AsyncWorkQueue(app.kv, "queue").put("job"))
        yield app


def create(kind: str, kv: Any) -> tuple[Any, Callable[[], bool]]:
    """Return a recipe, and a function that tells whether it has done its work."""
    called = asyncio.Event()
    if kind == "registration":
        registration = AsyncRegistration(kv, "web", "host")
        return registration, lambda: registration.registered
    recipes = {
        "cache": AsyncCache(kv, "config/", on_change=setter(called)),
        "discovery": AsyncDiscovery(kv, "config", on_change=setter(called)),
        "leader task": AsyncLeaderTask(kv, "task", setter(called)),
        "worker": AsyncWorkQueue(kv, "queue").worker(setter(called)),
    }
    return recipes[kind], called.is_set


@each_recipe
def test_recipe_logs_the_outage_and_outlasts_it(app: Application, kind: str) -> None:
    recipe, has_worked = create(kind, app.kv)
    app.world.kill("n1")
    app.world.run(SECOND)
    with pytest.raises(Unavailable):
        app.run(recipe.start())
    app.run(recipe.start(wait=False), within_us=MS)
    assert app.run(recipe.__aenter__(), within_us=MS) is recipe
    with pytest.raises(Invalid, match="already running"):
        app.run(recipe.start(wait=False))
    app.world.run(7 * SECOND)
    assert "connection_lost" in app.retry_log()[0]
    app.world.start("n1")
    app.world.run_until(has_worked)
    app.run(recipe.__aexit__(None))
    assert not recipe.running


@each_recipe
def test_recipe_logs_a_denial_and_outlasts_it(app: Application, kind: str) -> None:
    recipe, has_worked = create(kind, app.kv)
    with app.failing(Code.DENIED, "txn", "read_txn", "list", "count", "watch"):
        app.run(recipe.start(wait=False))
    assert "(denied)" in app.retry_log()[0]
    app.world.run_until(has_worked)


def test_run_outlasts_an_outage_at_its_start(app: Application) -> None:
    task, has_worked = create("leader task", app.kv)
    with app.failing(Code.NO_LEADER, "txn", "read_txn"):
        run = app.process.start(task.run(wait=False))
    app.world.run_until(has_worked)
    app.run(task.close())
    app.run(run)


def test_cache_never_passes_for_an_empty_prefix(app: Application) -> None:
    reports: list[bool] = []
    cache = AsyncDiscovery(app.kv, "config", on_stale=reports.append)
    with app.failing(Code.NO_LEADER, "watch"):
        app.run(cache.start(wait=False))
        calls = cache.sync(), cache.wait_for_revision(0), anext(cache.snapshots())
        waits = [app.process.start(call) for call in calls]
    assert cache.stale
    assert (cache.get("colour", "grey"), cache.get("colour")) == ("grey", None)
    for read in (len, bool, dict, list, lambda c: c["colour"], lambda c: "colour" in c):
        with pytest.raises(Unavailable, match="has not loaded"):
            read(cache)
    for name in ("instances", "errors", "store_revision"):
        with pytest.raises(Unavailable):
            getattr(cache, name)
    assert not any(wait.done() for wait in waits)
    assert [app.run(wait) for wait in waits] == [True, True, {"colour": "blue"}]
    assert reports == [True, False]


def test_cache_that_loads_promptly_raises_no_alarm(
    app: Application, caplog: pytest.LogCaptureFixture
) -> None:
    seen: list[object] = []
    cache: AsyncCache = AsyncCache(
        app.kv, "config/", on_stale=seen.append, on_change=lambda _: seen.append(cache["colour"])
    )
    assert app.run(cache.start(wait=False)).get("colour") is None
    app.world.run(11 * SECOND)
    assert seen == [b"blue"]
    assert not caplog.records


def test_cache_that_is_closed_before_it_has_loaded_says_so(
    app: Application, caplog: pytest.LogCaptureFixture
) -> None:
    cache = app.run(AsyncCache(app.kv, "config/").start(wait=False))
    app.run(cache.close())
    assert cache.get("colour", b"grey") == b"grey"
    assert "has stopped; it serves only the defaults" in caplog.text
