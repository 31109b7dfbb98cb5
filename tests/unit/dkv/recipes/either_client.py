"""Runs one test against the blocking and the asynchronous version of a recipe.

A test calls methods as `await invoke(recipe.method)`, which works for both.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import dkv.recipes
from dkv.recipes._base import invoke
from dkv.testing import MemoryCluster


class Application:
    """A client `kv` that may only access `app/`, its cluster, and a blocking `admin` client."""

    def __init__(self, cluster: MemoryCluster, is_async: bool, log: pytest.LogCaptureFixture):
        connect = cluster.async_client if is_async else cluster.client
        self.cluster = cluster
        self.kv = connect(name="app", write=["app/"], timeout=60)
        self.admin = cluster.client(timeout=60)
        self.log = log
        self.is_async = is_async

    def create(self, recipe: str, *args: object, **options: object) -> Any:
        name = f"Async{recipe}" if self.is_async else recipe
        return getattr(dkv.recipes, name)(self.kv, *args, **options)

    async def start(self, recipe: str, *args: object, **options: object) -> Any:
        return await invoke(self.create(recipe, *args, **options).start)


def with_either_client(scenario: Callable[[Application], Awaitable[None]]) -> Callable[..., None]:
    async def run(app: Application) -> None:
        try:
            await scenario(app)
        finally:
            await invoke(app.kv.close)

    @pytest.mark.parametrize("is_async", [False, True], ids=["blocking", "asyncio"])
    def test(is_async: bool, caplog: pytest.LogCaptureFixture) -> None:
        with MemoryCluster() as cluster:
            asyncio.run(run(Application(cluster, is_async, caplog)))

    return test
