"""Clusters with the etcd port. Tests that share one use keys of their own, and do it no harm."""

from collections.abc import Iterator
from pathlib import Path
from uuid import uuid4

import pytest

from tests.support.etcd.clients import GrpcClient, JsonClient
from tests.support.etcd.cluster import EtcdCluster


@pytest.fixture(scope="session")
def one(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    """One insecure node, shared by all tests."""
    with EtcdCluster(tmp_path_factory.mktemp("one"), 1) as cluster:
        yield cluster.serve()


@pytest.fixture(scope="session")
def three(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    """Three insecure nodes, shared by all tests."""
    with EtcdCluster(tmp_path_factory.mktemp("three"), 3) as cluster:
        yield cluster.serve()


@pytest.fixture
def own(tmp_path: Path) -> Iterator[EtcdCluster]:
    """One insecure node with an empty store, for this test alone."""
    with EtcdCluster(tmp_path / "own", 1) as cluster:
        yield cluster.serve()


@pytest.fixture
def etcd(one: EtcdCluster) -> Iterator[GrpcClient]:
    with one.grpc() as client:
        yield client


@pytest.fixture
def gateway(one: EtcdCluster) -> Iterator[JsonClient]:
    with one.json() as client:
        yield client


@pytest.fixture
def prefix() -> bytes:
    """The beginning of keys that no other test uses. It ends with a slash."""
    return f"/{uuid4().hex[:12]}/".encode()
