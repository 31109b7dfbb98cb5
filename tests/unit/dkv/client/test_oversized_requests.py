"""A request that no node accepts raises `Invalid` without being sent."""

import asyncio
from collections.abc import Callable

import pytest

from dkv import AsyncClient, Client, Do, Invalid
from dkv._limits import MAX_TXN_DEPTH, MIB
from dkv.recipes import WorkQueue
from dkv.testing import MemoryCluster

_TOO_LARGE = "no node accepts more than 17301504"


def oversized() -> bytes:
    return bytes(17 * MIB)


@pytest.mark.parametrize(
    "call",
    [
        lambda kv: kv.put("k", oversized()),
        lambda kv: kv.get(oversized()),
        lambda kv: kv.txn(then=[Do.put(f"k{number}", bytes(MIB)) for number in range(17)]),
        lambda kv: WorkQueue(kv, "jobs").put(oversized()),
    ],
    ids=["put", "get", "txn", "queue"],
)
def test_large_request_is_refused(call: Callable[[Client], object]) -> None:
    with MemoryCluster() as cluster, pytest.raises(Invalid, match=_TOO_LARGE) as caught:
        call(cluster.client(timeout=30))
    assert (caught.value.applied, caught.value.retry) == ("no", "never")


def test_other_calls_of_a_pipeline_succeed() -> None:
    with MemoryCluster() as cluster:
        kv = cluster.client(timeout=30)
        with kv.pipeline() as pipeline:
            for key, value in (("a", b""), ("b", oversized()), ("c", b"")):
                pipeline.put(key, value)
        assert _TOO_LARGE in str(pipeline.results()[1])
        assert [item.key for item in kv.list("")] == [b"a", b"c"]


def test_async_client_needs_no_node_to_refuse() -> None:
    async def put() -> None:
        async with AsyncClient("127.0.0.1:1", insecure=True) as kv:
            await kv.put("k", oversized())

    with pytest.raises(Invalid, match=_TOO_LARGE):
        asyncio.run(put())


def nested_put(depth: int) -> list[Do]:
    operation = Do.put("k", "")
    for _ in range(depth - 1):
        operation = Do.txn(then=[operation])
    return [operation]


def test_depth_of_a_transaction_is_limited() -> None:
    with MemoryCluster() as cluster:
        kv = cluster.client(timeout=30)
        assert kv.txn(then=nested_put(MAX_TXN_DEPTH))
        for depth in (MAX_TXN_DEPTH + 1, 2_000):
            with pytest.raises(Invalid, match="nested more than 16 levels"):
                kv.txn(otherwise=nested_put(depth))
            with pytest.raises(Invalid, match="nested more than 16 levels"):
                kv.execute(nested_put(depth + 1)[0]._op)
