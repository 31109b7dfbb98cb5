"""The history of a folder or a key: its pages, filters and limits, and where it begins."""

import asyncio
from base64 import b64decode, b64encode
from collections.abc import AsyncIterator, Iterator
from random import Random
from typing import Any

import pytest

pytest.importorskip("aiohttp", reason="aiohttp is not installed")

from dkv.client import AsyncClient, Do, Event
from dkv.testing import MemoryCluster
from dkv_services.change_filter import ChangeFilter
from dkv_services.dashboard import history
from dkv_services.dashboard.auth import HttpError
from dkv_services.dashboard.history import ChangePosition, read_folder_history, read_key_history
from tests.unit.services.dashboard.harness import Dashboard, run_with_dashboard

FOLDER = ChangeFilter(prefix=b"app/")


@pytest.fixture
def cluster() -> Iterator[MemoryCluster]:
    with MemoryCluster() as cluster:
        yield cluster


def read_pages(cluster: MemoryCluster, wanted: ChangeFilter) -> list[Any]:
    """Read all pages, as a client that may read only the folder."""

    async def read() -> list[Any]:
        async with cluster.async_client(name="team", read=["app/"]) as kv:
            pages: list[Any] = [await read_folder_history(kv, wanted, None)]
            while last := pages[-1]["next"]:
                after = ChangePosition(last["revision"], wanted.prefix + b64decode(last["name"]))
                pages.append(await read_folder_history(kv, wanted, after))
            return pages

    return asyncio.run(read())


def rows(pages: list[Any]) -> list[tuple[int, str, str, str]]:
    return [
        (change["revision"], b64decode(change["name"]).decode(), change["kind"], change["author"])
        for page in pages
        for change in page["changes"]
    ]


@pytest.mark.parametrize("author", [None, "bob", "nobody"])
def test_pages_list_each_change_once(
    cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch, author: str | None
) -> None:
    monkeypatch.setattr(history, "MAX_CHANGES_PER_PAGE", 3)
    monkeypatch.setattr(history, "MAX_SEARCHED_CHANGES", 7)
    rng = Random(1)
    clients = {name: cluster.client(name=name, write=["app/", "apps/"]) for name in ("al", "bob")}
    live: set[str] = set()
    changes = []
    for _ in range(8):
        writer = rng.choice(list(clients))
        names = rng.sample("abcdefghij", rng.randint(1, 9))
        kinds = {name: "delete" if name in live else "put" for name in names}
        writes = [Do.delete(f"app/{n}") if n in live else Do.put(f"app/{n}", "v") for n in names]
        revision = clients[writer].txn(then=[*writes, Do.put("apps/a", "v")]).store_revision
        live ^= set(names)
        changes[:0] = [(revision, name, kinds[name], writer) for name in sorted(names)]
    pages = read_pages(cluster, FOLDER._replace(author=author))
    assert rows(pages) == [change for change in changes if author in (None, change[3])]
    assert max(len(page["changes"]) for page in pages) <= 3
    assert len(pages) >= len(changes) / 7
    assert not any(page["start"] for page in pages)


def test_times_select_changes_and_decide_on_the_notice(cluster: MemoryCluster) -> None:
    kv = cluster.client()
    items = []
    for value in "abcd":
        kv.put("app/k", value)
        items.append(kv.get("app/k"))
        if value == "b":
            cluster.compact()
        cluster.advance(1)
    a, b, c, d = items
    start = {"revision": b.mod_revision, "timestamp_ms": b.timestamp_ms}
    for since_ms, until_ms, expected, expected_start in (
        (None, None, [d, c, b], start),
        (None, a.timestamp_ms, [], start),
        (b.timestamp_ms, c.timestamp_ms, [c, b], start),
        (b.timestamp_ms + 1, None, [d, c], None),
    ):
        (page,) = read_pages(cluster, FOLDER._replace(since_ms=since_ms, until_ms=until_ms))
        assert [row[0] for row in rows([page])] == [item.mod_revision for item in expected]
        assert page["start"] == expected_start


def test_slow_search_returns_what_it_has(
    cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def stall(
        *_: object, until_revision: int | None, **_options: object
    ) -> AsyncIterator[Event]:
        if until_revision is None:
            for revision in (9, 8):
                yield Event("put", b"app/k", None, revision, version=1)
        await asyncio.Event().wait()

    async def test() -> None:
        async with cluster.async_client() as kv:
            page = await read_folder_history(kv, FOLDER, None)
            assert rows([page]) == [(9, "k", "put", "")]
            assert page["next"] == {"revision": 9, "name": "aw=="}
            with pytest.raises(HttpError, match="choose a longer prefix"):
                await read_folder_history(kv, FOLDER, ChangePosition(9, b"app/k"))

    monkeypatch.setattr(history, "SEARCH_TIMEOUT_S", 0)
    monkeypatch.setattr(AsyncClient, "history_prefix", stall)
    asyncio.run(test())


def test_compaction_between_two_pages_of_a_key_is_reported(cluster: MemoryCluster) -> None:
    async def test() -> None:
        for _ in range(21):
            revision = cluster.client().put("k", "v").mod_revision
        async with cluster.async_client(name="team", read=["k"]) as kv:
            first: Any = await read_key_history(kv, b"k", b"")
            assert first["start"] is None
            cluster.compact()
            second: Any = await read_key_history(kv, b"k", b64decode(first["token"]))
            assert (second["versions"], second["start"]["revision"]) == ([], revision)

    asyncio.run(test())


def test_route_sends_no_values_and_names_a_bad_parameter() -> None:
    async def test(dashboard: Dashboard) -> None:
        await dashboard.kv.put("app/password", "hunter2")
        text = await (await dashboard.get("/api/changes?prefix=YXBwLw==")).text()
        assert '"kind": "put"' in text
        assert "hunter2" not in text
        assert b64encode(b"hunter2").decode() not in text
        for query, cause in (
            ("since_ms=2h", "since_ms"),
            ("until_ms=-1", "until_ms"),
            ("revision=x&name=", "revision"),
            ("revision=2", "base64"),
            ("prefix=!", "base64"),
        ):
            response = await dashboard.get(f"/api/changes?{query}")
            assert response.status == 400
            assert cause in (await response.json())["message"]

    run_with_dashboard(test)
