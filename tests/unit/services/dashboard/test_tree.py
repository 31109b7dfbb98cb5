"""The dashboard's key tree: its rows, pagination, scan cost and live updates.

A listing is "partial" if permissions may hide keys.
"""

import asyncio
from base64 import b64decode
from collections.abc import Iterator
from random import Random
from typing import Any

import pytest

from dkv.client import AsyncClient
from dkv.testing import MemoryCluster
from dkv_services.dashboard.payloads import FolderRow
from dkv_services.dashboard.tree import MAX_ROWS_PER_PAGE, Tree
from tests.support.waiting import async_wait_until


@pytest.fixture
def cluster() -> Iterator[MemoryCluster]:
    with MemoryCluster() as cluster:
        yield cluster


def put_keys(cluster: MemoryCluster, keys: Any) -> None:
    with cluster.client(timeout=60).pipeline() as batch:
        for key in keys:
            batch.put(key, "v")


def row_names(tree: Tree) -> list[bytes]:
    return [b64decode(row.name) for row in tree.listing["rows"]]


async def read_all_rows(kv: AsyncClient, prefix: bytes) -> list[tuple[bytes, bool]]:
    """Read all pages, and return each row's name and whether it is a folder."""
    rows = []
    start = prefix
    while True:
        tree = Tree(kv, prefix, start.removeprefix(prefix))
        await tree.refresh()
        rows += [(b64decode(row.name), isinstance(row, FolderRow)) for row in tree.listing["rows"]]
        if tree.listing["next"] is None:
            return rows
        assert len(row_names(tree)) == MAX_ROWS_PER_PAGE
        start = b64decode(tree.listing["next"])


def test_pages_list_each_key_and_folder_once_in_order(cluster: MemoryCluster) -> None:
    rng = Random(1)
    keys = {bytes(rng.choices(b"\0./0a\xff", k=rng.randint(1, 6))) for _ in range(2_000)}
    keys |= {b"a" * 4_094 + bytes((i, end)) for i in range(48, 90) for end in b"/\xff"}
    keys |= {b"0" * 4_095 + bytes((i,)) for i in range(48, 90)}
    put_keys(cluster, keys)

    async def test() -> None:
        async with cluster.async_client(timeout=60) as kv:
            for prefix in (b"", b"/", b"//", b"a", b"a/", b"\xff", b"\xff/", b"none/"):
                parts = (
                    key[len(prefix) :].partition(b"/") for key in keys if key.startswith(prefix)
                )
                expected = {(prefix + name + slash, bool(slash)) for name, slash, _rest in parts}
                assert await read_all_rows(kv, prefix) == sorted(expected)

    asyncio.run(test())


def test_scan_skips_keys_inside_folders(cluster: MemoryCluster) -> None:
    put_keys(cluster, (f"{directory}/{i}" for directory in "abc" for i in range(500)))

    class CountingClient:
        def __init__(self, kv: AsyncClient) -> None:
            self.kv = kv
            self.keys = 0

        async def page(self, **options: Any) -> Any:
            page = await self.kv.page(**options)
            self.keys += len(page.items)
            return page

    async def test() -> None:
        async with cluster.async_client(timeout=60) as kv:
            client: Any = CountingClient(kv)
            assert await read_all_rows(client, b"") == [(b"a/", True), (b"b/", True), (b"c/", True)]
            assert client.keys < 100

    asyncio.run(test())


def test_restricted_principal_sees_folders_leading_to_its_grants(cluster: MemoryCluster) -> None:
    put_keys(
        cluster, ("apps/db/k", "apps/web/k", "apps/web/x/k", "apps/z", "conf", "config", "secret/k")
    )

    async def test() -> None:
        grants = ["apps/web/", "apps/web/x/", "config", "empty/"]
        async with cluster.async_client(name="web", read=grants, timeout=60) as kv:
            for prefix, expected, is_partial in (
                (b"", [b"apps/", b"config"], True),
                (b"apps/", [b"apps/web/"], True),
                (b"apps/web/", [b"apps/web/k", b"apps/web/x/"], False),
                (b"secret/", [], True),
            ):
                tree = Tree(kv, prefix, b"")
                await tree.refresh()
                assert (row_names(tree), tree.listing["partial"]) == (expected, is_partial)

    asyncio.run(test())


def test_tree_shows_single_keys_and_overlapping_ranges(cluster: MemoryCluster) -> None:
    put_keys(cluster, ("a", "t/a", "t/b", "t/bb", "t/c", "t/d", "t/e", "t/f", "t/z", "u"))
    access = cluster.client().access
    for start, end in ("a", "t/aa"), ("t/b", "t/b\0"), ("t/c", "t/e"), ("t/d", "t/f"), ("t/y", ""):
        access.role_grant("@web", start, end)

    async def read() -> list[bytes]:
        async with cluster.async_client(name="web", read=[], timeout=60) as kv:
            tree = Tree(kv, b"t/", b"")
            await tree.refresh()
            return row_names(tree)

    assert asyncio.run(read()) == [b"t/a", b"t/b", b"t/c", b"t/d", b"t/e", b"t/z"]


def test_permission_that_cannot_be_listed_does_not_hide_the_others(cluster: MemoryCluster) -> None:
    put_keys(cluster, ("b", "z"))
    for key in (b"a" * 4_096, b"b"):
        cluster.client().access.role_grant("@web", key, key + b"\0")

    async def test() -> None:
        async with cluster.async_client(name="web", read=[], timeout=60) as kv:
            tree = Tree(kv, b"", b"")
            assert await tree.refresh() == [(b"b", b"b\0")]
            assert row_names(tree) == [b"b"]
            assert tree.listing["problem"].startswith("Some keys cannot be listed: ")

    asyncio.run(test())


@pytest.mark.ci
@pytest.mark.parametrize("permissions", [{}, {"name": "web", "read": ["a/", "b"]}])
def test_tree_follows_puts_and_deletes(cluster: MemoryCluster, permissions: dict[str, Any]) -> None:
    async def wait_for_rows(tree: Tree, *expected: bytes) -> None:
        # This times out before the periodic refresh, so only the watch can satisfy it.
        await async_wait_until(
            lambda: "rows" in tree.listing and row_names(tree) == list(expected), f"rows {expected}"
        )

    async def test() -> None:
        async with cluster.async_client() as admin, cluster.async_client(**permissions) as kv:
            tree = Tree(kv, b"", b"")
            async with asyncio.TaskGroup() as tasks:
                refresh_task = tasks.create_task(tree.follow())
                await wait_for_rows(tree)
                await admin.put("b", "v")
                await wait_for_rows(tree, b"b")
                await admin.put("a/deep/k", "v")
                await wait_for_rows(tree, b"a/", b"b")
                await admin.delete("a/deep/k")
                await admin.compact(keep=0)
                await wait_for_rows(tree, b"b")
                refresh_task.cancel()

    asyncio.run(test())
