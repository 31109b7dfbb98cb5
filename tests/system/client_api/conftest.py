"""`connect` makes clients of an empty store. A test that uses it, or `kv`, runs on both
clusters."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

from dkv.client import Client
from dkv.testing import MemoryCluster
from tests.support.processes.cluster import Cluster

Connect = Callable[[], Client]
WAIT_TIMEOUT_S = 30  # for what must come; only a failing test waits so long


@pytest.fixture(scope="package")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("nodes"), size=3) as started:
        started.start()
        started.wait_serving()
        yield started


@pytest.fixture
def memory() -> Iterator[MemoryCluster]:
    with MemoryCluster() as cluster:
        yield cluster


@pytest.fixture(params=["memory", "nodes"])
def connect(request: pytest.FixtureRequest) -> Iterator[Connect]:
    cluster = request.getfixturevalue(request.param)
    with ExitStack() as clients:

        def make() -> Client:
            return clients.enter_context(cluster.client(timeout=WAIT_TIMEOUT_S))

        kv = make()
        kv.delete_prefix("")
        kv.compact()
        yield make


@pytest.fixture
def kv(connect: Connect) -> Client:
    return connect()
