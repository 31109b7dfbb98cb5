"""Run asynchronous tests against a `MemoryCluster`."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from functools import wraps
from typing import Any

from dkv.testing import MemoryCluster
from tests.support.waiting import WAIT_TIMEOUT_S


def with_memory_cluster(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Run a test with `kv`, a client that may only write `app/`, and optionally with `cluster`."""
    parameters = inspect.signature(test).parameters

    async def run(cluster: MemoryCluster, arguments: dict[str, Any]) -> None:
        if "cluster" in parameters:
            arguments["cluster"] = cluster
        kv = cluster.async_client(name="app", write=["app/"], timeout=WAIT_TIMEOUT_S)
        async with kv, asyncio.timeout(3 * WAIT_TIMEOUT_S):
            await test(kv=kv, **arguments)

    @wraps(test)
    def wrapper(**arguments: Any) -> None:
        with MemoryCluster() as cluster:
            asyncio.run(run(cluster, arguments))

    # pytest takes the remaining parameters for fixtures.
    fixtures = [value for name, value in parameters.items() if name not in ("cluster", "kv")]
    vars(wrapper)["__signature__"] = inspect.Signature(fixtures)
    return wrapper
