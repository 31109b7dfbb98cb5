"""The public names of version 0.4 still work, and emit a deprecation warning."""

import asyncio
import inspect
import json
from collections.abc import Iterator

import pytest

import dkv.client
from dkv.client import AsyncClient, Client, Invalid
from dkv.testing import MemoryCluster


@pytest.fixture
def cluster() -> Iterator[MemoryCluster]:
    with MemoryCluster() as cluster:
        yield cluster


@pytest.mark.parametrize(
    "method",
    [
        "get",
        "page",
        "list",
        "count",
        "history",
        "space",
        "txn",
        "access",
        "state_hash",
        "snapshot_part",
    ],
)
def test_level_is_passed_on_as_consistency(cluster: MemoryCluster, method: str) -> None:
    args = ["key"] if method in ("get", "history") else []
    with pytest.deprecated_call() as warnings, pytest.raises(Invalid, match="eventual"):
        list(getattr(cluster.client(), method)(*args, level="eventual"))
    assert [warning.filename for warning in warnings] == [__file__]


def test_pipeline_accepts_level(cluster: MemoryCluster) -> None:
    with cluster.client().pipeline() as pipeline, pytest.deprecated_call():
        assert pipeline.get("key", level="serializable").result() is None


def test_old_and_new_keyword_together_are_rejected(cluster: MemoryCluster) -> None:
    with pytest.raises(TypeError, match="pass only `consistency`"):
        cluster.client().get("key", level="serializable", consistency="serializable")


@pytest.mark.parametrize("client_type", [Client, AsyncClient])
def test_read_level_is_an_alias_of_consistency(client_type: type) -> None:
    with pytest.deprecated_call():
        kv = client_type("n1:3000", insecure=True, read_level="serializable")
    with pytest.deprecated_call():
        assert kv.read_level == kv.consistency == "serializable"
    with pytest.deprecated_call():
        kv.read_level = "linearizable"
    assert kv.consistency == "linearizable"


def test_old_names_of_the_sync_client(cluster: MemoryCluster) -> None:
    kv = cluster.client()
    with pytest.deprecated_call():
        assert kv.ask("add", b"key", by=2) == 2
    with kv.lease() as lease, pytest.deprecated_call():
        assert lease.left > 0
    with pytest.deprecated_call():
        assert dkv.client.Answer is dkv.client.Response


def test_old_names_of_the_async_client(cluster: MemoryCluster) -> None:
    async def main() -> None:
        async with cluster.async_client() as kv:
            with pytest.deprecated_call():
                assert await kv.ask("add", b"key") == 1
            with pytest.deprecated_call():
                assert await kv.count(level="serializable") == 1
            for holder in (kv.lease(), kv.lock("lock"), kv.election("election")):
                with pytest.deprecated_call():
                    assert holder.left == 0

    asyncio.run(main())
    assert inspect.iscoroutinefunction(AsyncClient.get)


def test_old_names_of_the_memory_cluster(cluster: MemoryCluster) -> None:
    with pytest.deprecated_call():
        assert cluster.lose_answers == cluster.lose_responses
    with pytest.deprecated_call():
        assert cluster.client(read_level="serializable").consistency == "serializable"


def test_typed_results_are_still_dictionaries(cluster: MemoryCluster) -> None:
    kv = cluster.client()
    results = {
        dkv.client.ClusterInfo: kv.members(),
        dkv.client.NodeStatus: kv.status(),
        dkv.client.SnapshotPart: kv.snapshot_part(),
        dkv.client.TailPage: kv.tail(),
        dkv.client.StateHash: json.loads(json.dumps(kv.state_hash())),
    }
    for result_type, result in results.items():
        assert type(result) is dict
        assert result.keys() >= result_type.__required_keys__
