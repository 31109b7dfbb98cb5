"""pytest fixtures for applications that use dkv (docs/testing.md).

    def test_greeting(dkv_client):
        dkv_client.put("greeting", "hello")
        assert dkv_client.get("greeting").text == "hello"

pytest loads this module in every project that has dkv installed. It therefore lives outside
`dkv.testing`, and imports the client and the cluster only when a test needs them.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from dkv.client import AsyncClient, Client
    from dkv.testing import MemoryCluster

_SHARED_CLUSTER: pytest.StashKey[MemoryCluster] = pytest.StashKey()


def pytest_addoption(parser: pytest.Parser) -> None:
    """Declare the plugin's setting."""
    parser.addini(
        "dkv_shared_cluster",
        "start one in-memory dkv cluster for all tests, before the application is imported",
        type="bool",
        default=False,
    )


def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Start the shared cluster before a conftest.py can import a module that creates a client."""
    if early_config.getini("dkv_shared_cluster"):
        stack = ExitStack()
        early_config.add_cleanup(stack.close)
        early_config.stash[_SHARED_CLUSTER] = stack.enter_context(_default_cluster())


@pytest.fixture
def dkv_cluster(pytestconfig: pytest.Config) -> Iterator[MemoryCluster]:
    """An empty `MemoryCluster`, which `Client()` and `dkvctl` also use during the test."""
    if cluster := pytestconfig.stash.get(_SHARED_CLUSTER, None):
        # Tests without this fixture can reach the shared cluster too, so clean up on both sides.
        cluster.reset()
        yield cluster
        cluster.reset()
    else:
        with _default_cluster() as cluster:
            yield cluster


@pytest.fixture
def dkv_client(dkv_cluster: MemoryCluster) -> Client:
    """A `Client` of `dkv_cluster`, with the admin role."""
    return dkv_cluster.client()


# This is a plain fixture, because each plugin for async tests has its own kind of async fixture.
@pytest.fixture
def dkv_async_client(dkv_cluster: MemoryCluster) -> Iterator[AsyncClient]:
    """An `AsyncClient` of `dkv_cluster`, with the admin role."""
    client = dkv_cluster.async_client()
    yield client
    dkv_cluster.reconnect(client)
    _close(client)


@contextmanager
def _default_cluster() -> Iterator[MemoryCluster]:
    """Run a cluster, and select it in the environment, which overrides any saved context."""
    from dkv.client._config.target import VARIABLES
    from dkv.testing import MemoryCluster

    with MemoryCluster() as cluster, pytest.MonkeyPatch.context() as patch:
        for name in VARIABLES.values():
            patch.delenv(name, raising=False)
        patch.setenv(VARIABLES["endpoint"], cluster.endpoint)
        patch.setenv(VARIABLES["insecure"], "1")
        _reject_earlier_clients(cluster, patch)
        yield cluster


def _reject_earlier_clients(cluster: MemoryCluster, patch: pytest.MonkeyPatch) -> None:
    """Fail the calls of any `Client()` that has selected another cluster, maybe a real one."""
    from dkv._errors import Misconfigured
    from dkv.client._engine.core import Engine

    create_call = Engine.call

    def create_checked_call(engine: Engine, *args: Any, **kwargs: Any) -> object:
        if engine.default_endpoints not in ((), (cluster.endpoint,)):
            raise Misconfigured(
                f"this client uses {','.join(engine.default_endpoints)} instead of the test's "
                "in-memory cluster; create it during the test, or set `dkv_shared_cluster = true` "
                "in pytest's configuration"
            )
        return create_call(engine, *args, **kwargs)

    patch.setattr(Engine, "call", create_checked_call)


def _close(client: AsyncClient) -> None:
    """Close a client in the event loop that has its tasks, if that loop still exists."""
    import asyncio

    loop = client._driver.loop
    if loop is None or loop.is_closed():
        # Unlike `asyncio.run`, this leaves the thread's current event loop unchanged.
        with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
            runner.run(client.close())
    elif loop.is_running():
        # Web frameworks' test clients run the application on another thread.
        asyncio.run_coroutine_threadsafe(client.close(), loop).result()
    else:
        loop.run_until_complete(client.close())
