"""A running cache keeps its last valid snapshot while a setting is invalid."""

import json
from unittest.mock import patch

from dkv.client import Do
from dkv.recipes import Registration, _cache
from dkv.recipes._base import invoke
from tests.support.waiting import async_wait_until
from tests.unit.dkv.recipes.either_client import Application, with_either_client


@with_either_client
async def test_deployment_with_a_typo_is_held_back_until_its_repair(app: Application) -> None:
    app.admin.apply("app/", {"app/host": "1", "app/port": "1", "app/old": "1"})
    changes = []
    errors = []
    reports = []
    cache = await app.start(
        "Cache",
        "app/",
        decode=int,
        on_change=changes.append,
        on_error=lambda key, _error: errors.append(key),
        on_stale=reports.append,
    )
    before = cache.snapshot()
    app.admin.apply("app/", {"app/host": "2", "app/port": "2,", "app/new": "x"})
    revision = app.admin.put("app/later", "2").mod_revision
    assert await invoke(cache.wait_for_revision, revision)
    assert await invoke(cache.sync)
    assert (dict(cache), cache.store_revision) == (dict(before), before.store_revision)
    assert sorted(errors) == list(cache.errors) == ["new", "port"]
    await async_wait_until(lambda: reports == [True], "the cache reports that it is stale")
    assert "is held back by the invalid value of 'port'" in app.log.text
    assert "is stale, because `decode` rejects the value of 'new' (ValueError), 'port'" in (
        app.log.text
    )

    app.admin.put("app/port", "2")
    await invoke(cache.sync)
    assert (dict(cache), cache.stale, len(changes)) == (dict(before), True, 1)

    app.admin.delete("app/new")
    await invoke(cache.sync)
    assert (dict(cache), cache.stale) == ({"host": 2, "port": 2, "later": 2}, False)
    assert [(c.updated, c.deleted) for c in changes[1:]] == [(("host", "later", "port"), ("old",))]
    await async_wait_until(lambda: reports == [True, False], "the cache reports its recovery")


@with_either_client
async def test_undone_deployment_is_no_change(app: Application) -> None:
    app.admin.put("app/a", "1")
    changes = []
    cache = await app.start("Cache", "app/", decode=int, on_change=changes.append)
    for value in "x1":
        app.admin.put("app/a", value)
        await invoke(cache.sync)
        assert cache.stale == (value == "x")
    assert len(changes) == 1


@with_either_client
async def test_running_work_never_holds_it_back(app: Application) -> None:
    cache = await app.start("Cache", "app/", decode=int)
    time = "2026-01-01T00:00:00Z"
    app.admin.put("app/job", json.dumps({"schedule": "", "since": time, "next_due": time}))
    app.admin.put("app/queue/.jobs/1", "job")
    with app.admin.lock("app/lock", ttl=600), Registration(app.admin, "app/web", "x", ttl=600):
        app.admin.put("app/a", "1")
        await invoke(cache.sync)
        assert (dict(cache), cache.stale) == ({"a": 1}, False)
    app.admin.put("app/override", "x", ttl=600)
    await invoke(cache.sync)
    assert cache.stale


@with_either_client
async def test_jobs_and_locks_cause_no_warning(app: Application) -> None:
    errors = []
    cache = await app.start("Cache", "app/", decode=int, on_error=lambda key, _: errors.append(key))
    with patch.object(_cache.logger, "warning") as warning:
        app.admin.put("app/queue/.jobs/1", "job")
        with app.admin.lock("app/lock", ttl=600), Registration(app.admin, "app/web", "x", ttl=600):
            await invoke(cache.sync)
            await async_wait_until(lambda: len(errors) == 3, "the cache has rejected all three")
    assert [call.args[3].partition("/")[0] for call in warning.call_args_list] == ["web"]


@with_either_client
async def test_independent_records_are_not_held_back(app: Application) -> None:
    app.admin.put("app/a", "1")
    records = await app.start("Cache", "app/", decode=int, skip_invalid=True)
    instances = await app.start("Discovery", "app", decode=int)
    app.admin.txn(then=[Do.put("app/a", "x"), Do.put("app/b", "2")])
    for cache in (records, instances):
        await invoke(cache.sync)
        assert (dict(cache), cache.stale) == ({"a": 1, "b": 2}, False)
