"""A missing argument or result raises `TypeError`, instead of overwriting or deleting anything."""

import asyncio
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from dkv import DELETE, Client, Do
from dkv.testing import MemoryCluster

_EXPECTED = "pass 0 if the key must not exist, or omit `expected`"
_END = 'pass end=b"" to delete all keys from `start` onwards'

Call = Callable[[Any], Any]
_CLIENT_CALLS: list[tuple[Call, str]] = [
    (lambda kv: kv.put("k", "new", expected=None), _EXPECTED),
    (lambda kv: kv.put("k", "new", expected=None, ttl=60), _EXPECTED),
    (lambda kv: kv.put("k", "new", expected=None, ignore_lease=True), _EXPECTED),
    (lambda kv: kv.delete("k", expected=None), _EXPECTED),
    (lambda kv: kv.delete_range("a"), _END),
    (lambda kv: kv.delete_range("a", None), _END),
    (lambda kv: kv.txn(then=[Do.delete_range("a")]), _END),
    (lambda kv: kv.update("k", lambda _old: None), "dkv.DELETE to delete the key"),
    (lambda kv: kv.access.remove("web", None), "omit it to remove all prefixes"),
    (lambda kv: kv.compact(), "pass keep=0 to discard all history"),
    (lambda kv: kv.compact(None), "pass keep=0 to discard all history"),
    (lambda kv: kv.compact(keep=None), "pass keep=0 to discard all history"),
]
_PIPELINE_CALLS: list[tuple[Call, str]] = [
    (lambda kv: kv.pipeline().put("k", "new", expected=None).result(), _EXPECTED),
    (lambda kv: kv.pipeline().delete("k", expected=None).result(), _EXPECTED),
]


@pytest.fixture
def cluster() -> Iterator[MemoryCluster]:
    with MemoryCluster() as cluster:
        yield cluster


@pytest.fixture
def kv(cluster: MemoryCluster) -> Client:
    kv = cluster.client(timeout=30)
    kv.put("k", "old")
    return kv


def values(kv: Client) -> list[str]:
    return [item.text for item in kv.list("")]


@pytest.mark.parametrize(("call", "advice"), _CLIENT_CALLS + _PIPELINE_CALLS)
def test_blocking_client(kv: Client, call: Call, advice: str) -> None:
    with pytest.raises(TypeError, match=advice):
        call(kv)
    assert values(kv) == ["old"]


def test_async_client(cluster: MemoryCluster, kv: Client) -> None:
    async def call_all() -> None:
        async with cluster.async_client(timeout=30) as async_kv:
            for call, advice in _CLIENT_CALLS:
                with pytest.raises(TypeError, match=advice):
                    await call(async_kv)

    asyncio.run(call_all())
    assert values(kv) == ["old"]


def test_empty_end_is_unbounded(kv: Client) -> None:
    kv.put("a", "before")
    assert kv.delete_range("b", b"") == 1
    assert values(kv) == ["before"]


def test_update_deletes_with_the_marker_and_leaves_a_missing_key_missing(kv: Client) -> None:
    assert kv.update("k", lambda _old: DELETE)
    assert not kv.update("k", lambda old: old)
    assert values(kv) == []
