"""Clusters with etcd ports. Tests on a shared cluster use unique keys and inject no faults.

A node's etcd port is the child process that serves etcd's API.
"""

from collections.abc import Iterator
from pathlib import Path
from uuid import uuid4

import pytest

from tests.support.etcd.clients import GrpcClient, JsonClient
from tests.support.etcd.cluster import EtcdCluster


@pytest.fixture(scope="session")
def shared_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    """One insecure node, shared by all tests."""
    with EtcdCluster(tmp_path_factory.mktemp("shared_node"), 1) as cluster:
        yield cluster.serve()


@pytest.fixture(scope="session")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    """Three insecure nodes, shared by all tests."""
    with EtcdCluster(tmp_path_factory.mktemp("shared_cluster"), 3) as cluster:
        yield cluster.serve()


@pytest.fixture
def fresh_node(tmp_path: Path) -> Iterator[EtcdCluster]:
    """One insecure node with an empty store, for this test alone."""
    with EtcdCluster(tmp_path / "fresh_node", 1) as cluster:
        yield cluster.serve()


@pytest.fixture
def etcd(shared_node: EtcdCluster) -> Iterator[GrpcClient]:
    with shared_node.grpc() as client:
        yield client


@pytest.fixture
def gateway(shared_node: EtcdCluster) -> Iterator[JsonClient]:
    """A client for the shared node's HTTP/JSON version of the etcd API."""
    with shared_node.json() as client:
        yield client


@pytest.fixture
def prefix() -> bytes:
    """A key prefix that no other test uses. It ends with a slash."""
    return f"/{uuid4().hex[:12]}/".encode()
