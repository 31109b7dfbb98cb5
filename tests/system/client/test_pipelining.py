"""Pipelined calls against real nodes are executed exactly once, even across a failover.

The `node` fixture is a running single-node cluster.
"""

import asyncio
from collections.abc import Coroutine, Iterable
from typing import Any

import pytest

from dkv.client import AsyncClient, ConditionFailed, RequestError, Written
from dkv.linearizability import KeyVerdict, Operation, check
from dkv.linearizability.recorder import AsyncRecorder, merge_histories
from tests.support.processes.cluster import Cluster
from tests.support.waiting import async_wait_until

PUT_COUNT = 10_000


async def put_all(client: AsyncClient, acknowledged: list[int]) -> list[Any]:
    async def put(number: int) -> Written:
        result = await client.put(b"k%05d" % number, b"%d" % number, expected=0)
        acknowledged.append(number)
        return result

    return await asyncio.gather(*[put(i) for i in range(PUT_COUNT)], return_exceptions=True)


async def put_all_and_kill(cluster: Cluster, leader: str) -> list[Any]:
    """Kill the leader when a third of the puts is acknowledged."""
    acknowledged: list[int] = []
    async with cluster.async_client(timeout=60.0) as client:
        puts = asyncio.create_task(put_all(client, acknowledged))
        await async_wait_until(
            lambda: len(acknowledged) >= PUT_COUNT // 3, "a third of the puts succeed"
        )
        assert len(acknowledged) < PUT_COUNT, "all puts finished before the leader could be killed"
        cluster.kill(leader)
        return await puts


def test_pipelined_puts_are_executed_once_across_failover(
    cluster: Cluster,
) -> None:
    """Each put requires that its key is absent, so a second execution would fail."""
    leader = cluster.leader()
    outcomes = asyncio.run(put_all_and_kill(cluster, leader))
    assert [o for o in outcomes if not isinstance(o, Written)] == []
    assert len({o.key_revision for o in outcomes}) == PUT_COUNT
    cluster.start(leader)
    cluster.wait_serving(leader)
    with cluster.client() as kv:
        items = {item.key: item for item in kv.list(b"k")}
    assert len(items) == PUT_COUNT
    for number, outcome in enumerate(outcomes):
        item = items[b"k%05d" % number]
        assert (item.value, item.version) == (b"%d" % number, 1)
        # These are etcd's mod revision and create revision.
        assert item.key_revision == item.created == outcome.key_revision


@pytest.mark.parametrize("pipelining", [True, False])
def test_pipeline_returns_results_in_call_order(node: Cluster, pipelining: bool) -> None:
    with node.client(pipeline=pipelining) as kv:
        kv.put("there", "1")
        with kv.pipeline() as pipeline:
            first = pipeline.put("a", "1")
            conflicting_put = pipeline.put("there", "2", expected=0)
            pipeline.get("there")
            pipeline.get("nowhere")
            pipeline.delete("nothing")
            large = pipeline.put("large", bytes(300_000))
        # Leaving the block waits until the result of every call is known.
        assert first.is_known
        assert large.is_known
        put, conflict, item, missing_item, delete, large_put = pipeline.results()
        assert isinstance(conflict, ConditionFailed)
        with pytest.raises(ConditionFailed):
            conflicting_put.result()
        assert (put, item.value, missing_item, delete.count) == (first.result(), b"1", None, 0)
        assert isinstance(large_put, Written)


def test_pipeline_accepts_more_writes_than_a_session_window(node: Cluster) -> None:
    """A session numbers writes to deduplicate retries. Its window limits those in flight."""
    with node.client(timeout=60.0) as kv:
        with kv.pipeline() as pipeline:
            puts = [pipeline.put(b"k%d" % number, b"v") for number in range(6_000)]
            puts[-1].result()  # The last put is queued behind all the others.
            last = pipeline.get(b"k5999")
        assert [o for o in pipeline.results() if isinstance(o, RequestError)] == []
        item = last.result()
        assert item is not None
        assert item.key_revision == puts[-1].result().key_revision
        assert kv.count(b"k") == 6_000


def test_recorded_history_of_pipelined_calls_is_linearizable(cluster: Cluster) -> None:
    async def record() -> Iterable[Operation]:
        async with cluster.async_client() as first, cluster.async_client(pipeline=False) as second:
            recorders = [AsyncRecorder(client, i) for client in (first, second) for i in range(8)]
            for step in range(12):
                calls: list[Coroutine[Any, Any, Any]] = []
                for i, recorder in enumerate(recorders):
                    key = b"h%d" % (step % 3)
                    calls.append(
                        recorder.put(key, b"%d/%d" % (step, i)) if i % 3 else recorder.get(key)
                    )
                await asyncio.gather(*calls)
            assert all(recorder.errors == [] for recorder in recorders)
            return merge_histories(*recorders)

    history = list(asyncio.run(record()))
    assert len(history) == 12 * 16
    assert check(history).verdict is KeyVerdict.LINEARIZABLE
