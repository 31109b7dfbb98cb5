"""Clusters with etcd ports. Tests on a shared cluster use unique keys and inject no faults."""

from collections.abc import Iterator
from pathlib import Path
from uuid import uuid4

import pytest

from tests.support.etcd.clients import GrpcClient, JsonClient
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


@pytest.fixture
def fresh_node(tmp_path: Path) -> Iterator[Cluster]:
    """One insecure node with an empty store, for this test alone."""
    with Cluster(tmp_path / "fresh_node", 1, secure=False, etcd="http") as cluster:
        yield cluster.serve()


@pytest.fixture
def etcd(shared_node: Cluster) -> Iterator[GrpcClient]:
    with shared_node.etcd.grpc() as client:
        yield client


@pytest.fixture
def gateway(shared_node: Cluster) -> Iterator[JsonClient]:
    """A client for the shared node's HTTP/JSON version of the etcd API."""
    with shared_node.etcd.json() as client:
        yield client


@pytest.fixture
def prefix() -> bytes:
    """A key prefix that no other test uses. It ends with a slash."""
    return f"/{uuid4().hex[:12]}/".encode()
