"""Pipelined calls against real nodes are executed exactly once, even across a failover."""

import asyncio
from collections.abc import Coroutine, Iterable
from itertools import count
from typing import Any

import pytest

from dkv.client import ConditionFailed, RequestError, Written
from dkv_services.check.linearizability import KeyVerdict, RecordedOp, check
from dkv_services.check.linearizability.recorder import AsyncRecorder, merge_histories
from tests.support.processes.cluster import Cluster

PUT_COUNT = 10_000


async def put_all_and_kill(cluster: Cluster, leader: str) -> list[Any]:
    """Kill the leader when a third of the puts is acknowledged."""
    acknowledged = count(1)

    async def put(number: int) -> Written:
        result = await client.put(b"k%05d" % number, b"%d" % number, expected=0)
        if next(acknowledged) == PUT_COUNT // 3:
            cluster.kill(leader)
        return result

    async with cluster.async_client(timeout=60.0) as client:
        return await asyncio.gather(*map(put, range(PUT_COUNT)), return_exceptions=True)


def test_pipelined_puts_are_executed_once_across_failover(
    cluster: Cluster,
) -> None:
    """Each put requires that its key is absent, so a second execution would fail."""
    leader = cluster.leader()
    outcomes = asyncio.run(put_all_and_kill(cluster, leader))
    assert [o for o in outcomes if not isinstance(o, Written)] == []
    assert len({o.mod_revision for o in outcomes}) == PUT_COUNT
    cluster.start(leader)
    cluster.wait_serving(leader)
    with cluster.client() as kv:
        items = {item.key: item for item in kv.list(b"k")}
    assert len(items) == PUT_COUNT
    for number, outcome in enumerate(outcomes):
        item = items[b"k%05d" % number]
        assert (item.value, item.version) == (b"%d" % number, 1)
        # These are etcd's mod revision and create revision.
        assert item.mod_revision == item.create_revision == outcome.mod_revision


def test_pipeline_returns_results_in_call_order(shared_node: Cluster, prefix: str) -> None:
    with shared_node.client() as kv:
        kv.put(f"{prefix}there", "1")
        with kv.pipeline() as pipeline:
            first = pipeline.put(f"{prefix}a", "1")
            conflicting_put = pipeline.put(f"{prefix}there", "2", expected=0)
            pipeline.get(f"{prefix}there")
            pipeline.get(f"{prefix}nowhere")
            pipeline.delete(f"{prefix}nothing")
            large = pipeline.put(f"{prefix}large", bytes(300_000))
        # Leaving the block waits until the result of every call is known.
        assert first.done()
        assert large.done()
        put, conflict, item, missing_item, delete, large_put = pipeline.results()
        assert isinstance(conflict, ConditionFailed)
        with pytest.raises(ConditionFailed):
            conflicting_put.result()
        assert (put, item.value, missing_item, delete.count) == (first.result(), b"1", None, 0)
        assert isinstance(large_put, Written)


def test_pipeline_accepts_more_writes_than_a_session_window(node: Cluster) -> None:
    with node.client(timeout=60.0) as kv:
        with kv.pipeline() as pipeline:
            puts = [pipeline.put(b"k%d" % number, b"v") for number in range(6_000)]
            puts[-1].result()  # The last put is queued behind all the others.
            last = pipeline.get(b"k5999")
        assert [o for o in pipeline.results() if isinstance(o, RequestError)] == []
        item = last.result()
        assert item is not None
        assert item.mod_revision == puts[-1].result().mod_revision
        assert kv.count(b"k") == 6_000


def test_recorded_history_of_pipelined_calls_is_linearizable(
    shared_cluster: Cluster, prefix: str
) -> None:
    async def record() -> Iterable[RecordedOp]:
        async with (
            shared_cluster.async_client() as first,
            shared_cluster.async_client() as second,
        ):
            recorders = [AsyncRecorder(client, i) for client in (first, second) for i in range(8)]
            for step in range(12):
                calls: list[Coroutine[Any, Any, Any]] = []
                for i, recorder in enumerate(recorders):
                    key = f"{prefix}{step % 3}".encode()
                    calls.append(
                        recorder.put(key, b"%d/%d" % (step, i)) if i % 3 else recorder.get(key)
                    )
                await asyncio.gather(*calls)
            assert all(recorder.errors == [] for recorder in recorders)
            return merge_histories(*recorders)

    history = list(asyncio.run(record()))
    assert len(history) == 12 * 16
    assert check(history).verdict is KeyVerdict.LINEARIZABLE
