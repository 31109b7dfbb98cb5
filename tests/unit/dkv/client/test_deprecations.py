"""Programs written for version 0.4 still work. Renamed methods and keywords emit a warning.

The old names are `level` and `read_level` (now `consistency`), `ask` (now `execute`), `left` (the
remaining time of a lease), `Answer` (now `Response`) and `lose_answers` (now `lose_responses`).
"""

import asyncio
import inspect
import json
import pickle
from collections.abc import Iterator
from unittest import mock

import pytest

import dkv.client
from dkv.client import AsyncClient, Client, Invalid, Misconfigured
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


def test_star_import_includes_old_name_of_response() -> None:
    assert "Answer" in dkv.client.__all__
    assert dkv.client.Answer is dkv.client.Response


def test_response_pickled_under_its_old_name_can_be_loaded() -> None:
    data = b"cdkv.client.results\nAnswer\n(I1\nI2\ntR."
    assert pickle.loads(data) == dkv.client.Response(result=1, revision=2)


def test_read_level_can_be_patched(cluster: MemoryCluster) -> None:
    kv = cluster.client()
    with pytest.deprecated_call(), mock.patch.object(kv, "read_level", "serializable"):
        assert kv.consistency == "serializable"
    assert kv.consistency == "linearizable"


def test_misconfigured_accepts_the_arguments_of_any_exception() -> None:
    cause = OSError()
    assert Misconfigured().args == ()
    assert Misconfigured("text", cause).args == ("text", cause)


def test_memory_cluster_treats_false_as_no_prefixes(cluster: MemoryCluster) -> None:
    # `read` and `write` are the key prefixes that the client is granted. "" covers all keys.
    kv = cluster.client(name="app", read="", write=False)
    assert [grant.write for grant in kv.access().names["app"]] == [False]
