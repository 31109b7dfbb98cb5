"""An explicit `expected=None` still writes without a condition, but warns its caller."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest

from dkv import Client
from dkv.testing import MemoryCluster


@contextmanager
def warns_in_this_file() -> Iterator[None]:
    with pytest.warns(FutureWarning, match="pass 0 if the key must not exist, or omit") as caught:
        yield
    assert [warning.filename for warning in caught] == [__file__]


@pytest.mark.parametrize(
    ("write", "values"),
    [
        (lambda kv: kv.put("k", "new", expected=None), ["new"]),
        (lambda kv: kv.put("k", "new", expected=None, ttl=60), ["new"]),
        (lambda kv: kv.put("k", "new", expected=None, ignore_lease=True), ["new"]),
        (lambda kv: kv.delete("k", expected=None), []),
        (lambda kv: kv.pipeline().put("k", "new", expected=None).result(), ["new"]),
        (lambda kv: kv.pipeline().delete("k", expected=None).result(), []),
    ],
)
def test_blocking_client(write: Callable[[Client], object], values: list[str]) -> None:
    with MemoryCluster() as cluster:
        kv = cluster.client()
        kv.put("k", "old")
        with warns_in_this_file():
            write(kv)
        assert [item.text for item in kv.list("k")] == values


def test_async_client() -> None:
    async def write(cluster: MemoryCluster) -> None:
        async with cluster.async_client() as kv:
            await kv.put("k", "old")
            with warns_in_this_file():
                await kv.put("k", "new", expected=None)
            with warns_in_this_file():
                assert await kv.delete("k", expected=None)

    with MemoryCluster() as cluster:
        asyncio.run(write(cluster))
