"""Clusters with etcd ports. Tests on a shared cluster use unique keys and inject no faults."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from uuid import uuid4

import pytest

from tests.support.etcd.clients import Endpoint, GrpcClient, JsonClient
from tests.support.etcd.proxies import run_proxy
from tests.support.processes.cluster import Cluster


@pytest.fixture(scope="session")
def shared_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One insecure node, shared by all tests."""
    with Cluster(tmp_path_factory.mktemp("shared_node"), 1, secure=False, etcd="http") as cluster:
        yield cluster.serve()


@pytest.fixture(scope="session")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three insecure nodes, shared by all tests."""
    with Cluster(
        tmp_path_factory.mktemp("shared_cluster"), 3, secure=False, etcd="http"
    ) as cluster:
        yield cluster.serve()


@pytest.fixture(scope="module")
def tls_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One secured node with an open port that uses TLS, shared by the tests of a file."""
    directory = tmp_path_factory.mktemp("tls_node")
    with Cluster(directory, 1, etcd="https", options=["--etcd-open"]) as cluster:
        yield cluster.serve()


@pytest.fixture
def fresh_node(tmp_path: Path) -> Iterator[Cluster]:
    """One insecure node with an empty store, for this test alone."""
    with Cluster(tmp_path / "fresh_node", 1, secure=False, etcd="http") as cluster:
        yield cluster.serve()


@pytest.fixture
def proxy() -> str | None:
    """The proxy through which the test connects. `also_through_proxies` overrides this."""
    return None


@pytest.fixture
def route_to(
    proxy: str | None, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Callable[[Cluster], Endpoint]]:
    """A function that returns a node's etcd port, or starts the test's proxy in front of it."""

    def route(node: Cluster) -> Endpoint:
        if proxy is None:
            return node.etcd.endpoint()
        directory = tmp_path_factory.mktemp(proxy)
        return proxies.enter_context(run_proxy(proxy, [node.etcd.endpoint()], directory))

    with ExitStack() as proxies:
        yield route


@pytest.fixture
def shared_endpoint(shared_node: Cluster, route_to: Callable[[Cluster], Endpoint]) -> Endpoint:
    return route_to(shared_node)


@pytest.fixture
def etcd(shared_endpoint: Endpoint) -> Iterator[GrpcClient]:
    with shared_endpoint.grpc() as client:
        yield client


@pytest.fixture
def gateway(shared_endpoint: Endpoint) -> Iterator[JsonClient]:
    """A client for the shared node's HTTP/JSON version of the etcd API."""
    with shared_endpoint.json() as client:
        yield client


@pytest.fixture
def prefix() -> bytes:
    """A key prefix that no other test uses. It ends with a slash."""
    return f"/{uuid4().hex[:12]}/".encode()
