"""The tree of keys: its rows, its pages, its cost, and how it follows changes."""

import asyncio
from base64 import b64decode
from collections.abc import Iterator
from random import Random
from typing import Any

import pytest

from dkv.client import AsyncClient
from dkv.dashboard.tree import ROWS_MAX, Tree
from dkv.testing import MemoryCluster


@pytest.fixture
def cluster() -> Iterator[MemoryCluster]:
    with MemoryCluster() as started:
        yield started


def fill(cluster: MemoryCluster, keys: Any) -> None:
    with cluster.client(timeout=60).pipeline() as batch:
        for key in keys:
            batch.put(key, "v")


def names(tree: Tree) -> list[bytes]:
    return [b64decode(row[0]) for row in tree.listing["rows"]]


async def all_rows(kv: AsyncClient, prefix: bytes) -> list[tuple[bytes, bool]]:
    """The name of each row of all pages, and whether it is a folder."""
    found = []
    start = prefix
    while True:
        tree = Tree(kv, prefix, start.removeprefix(prefix))
        await tree.read()
        found += [(b64decode(name), not more) for name, *more in tree.listing["rows"]]
        if tree.listing["next"] is None:
            return found
        assert len(names(tree)) == ROWS_MAX
        start = b64decode(tree.listing["next"])


def test_the_pages_have_each_key_and_folder_once_and_in_order(cluster: MemoryCluster) -> None:
    dice = Random(1)
    keys = {bytes(dice.choices(b"\0./0a\xff", k=dice.randint(1, 6))) for _ in range(2_000)}
    keys |= {b"a" * 4_094 + bytes((i, end)) for i in range(48, 90) for end in b"/\xff"}
    keys |= {b"0" * 4_095 + bytes((i,)) for i in range(48, 90)}
    fill(cluster, keys)

    async def test() -> None:
        async with cluster.async_client(timeout=60) as kv:
            for prefix in (b"", b"/", b"//", b"a", b"a/", b"\xff", b"\xff/", b"none/"):
                parts = (
                    key[len(prefix) :].partition(b"/") for key in keys if key.startswith(prefix)
                )
                expected = {(prefix + name + slash, bool(slash)) for name, slash, _rest in parts}
                assert await all_rows(kv, prefix) == sorted(expected)

    asyncio.run(test())


def test_the_keys_in_a_folder_are_skipped(cluster: MemoryCluster) -> None:
    fill(cluster, (f"{directory}/{i}" for directory in "abc" for i in range(500)))

    class Counting:
        def __init__(self, kv: AsyncClient) -> None:
            self.kv = kv
            self.keys = 0

        async def page(self, **options: Any) -> Any:
            page = await self.kv.page(**options)
            self.keys += len(page.items)
            return page

    async def test() -> None:
        async with cluster.async_client(timeout=60) as kv:
            counting: Any = Counting(kv)
            assert await all_rows(counting, b"") == [(b"a/", True), (b"b/", True), (b"c/", True)]
            assert counting.keys < 100

    asyncio.run(test())


def test_a_restricted_name_sees_the_folders_that_lead_to_its_grants(cluster: MemoryCluster) -> None:
    fill(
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
                await tree.read()
                assert (names(tree), tree.listing["partial"]) == (expected, is_partial)

    asyncio.run(test())


@pytest.mark.parametrize("rights", [{}, {"name": "web", "read": ["a/", "b"]}])
def test_a_tree_follows_puts_and_deletes(cluster: MemoryCluster, rights: dict[str, Any]) -> None:
    async def shows(tree: Tree, *expected: bytes) -> None:
        async with asyncio.timeout(20):  # less than the time after which it reads without a change
            while "rows" not in tree.listing or names(tree) != [*expected]:
                await asyncio.sleep(0.01)

    async def test() -> None:
        async with cluster.async_client() as admin, cluster.async_client(**rights) as kv:
            tree = Tree(kv, b"", b"")
            async with asyncio.TaskGroup() as tasks:
                following = tasks.create_task(tree.follow())
                await shows(tree)
                await admin.put("b", "v")
                await shows(tree, b"b")
                await admin.put("a/deep/k", "v")
                await shows(tree, b"a/", b"b")
                await admin.delete("a/deep/k")
                await admin.compact()
                await shows(tree, b"b")
                following.cancel()

    asyncio.run(test())
