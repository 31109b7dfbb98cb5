"""Calls that share messages, with real nodes: each is executed once, whatever happens meanwhile."""

import asyncio
from collections.abc import Coroutine, Iterable
from typing import Any

import pytest

from dkv.client import AsyncClient, ConditionFailed, RequestError, Written
from dkv.linearizability import KeyVerdict, Operation, check
from dkv.linearizability.recorder import AsyncRecorder, merge_histories
from tests.support.processes.cluster import Cluster

COUNT = 10_000


async def put_all(client: AsyncClient, done: list[int]) -> list[Any]:
    async def one(number: int) -> Written:
        written = await client.put(b"k%05d" % number, b"%d" % number, expected=0)
        done.append(number)
        return written

    return await asyncio.gather(*[one(i) for i in range(COUNT)], return_exceptions=True)


async def put_all_and_kill(cluster: Cluster, leader: str) -> list[Any]:
    """Kill the leader when a third of the puts is acknowledged."""
    done: list[int] = []
    async with cluster.async_client(timeout=60.0) as client:
        puts = asyncio.create_task(put_all(client, done))
        async with asyncio.timeout(60):
            while len(done) < COUNT // 3:
                await asyncio.sleep(0.001)
        assert len(done) < COUNT, "it was too fast to be harmed"
        cluster.kill(leader)
        return await puts


def test_ten_thousand_pipelined_puts_are_executed_once_although_the_leader_is_killed(
    cluster: Cluster,
) -> None:
    """Each put requires that its key is absent, so a second execution would fail."""
    leader = cluster.leader()
    outcomes = asyncio.run(put_all_and_kill(cluster, leader))
    assert [o for o in outcomes if not isinstance(o, Written)] == []
    assert len({o.key_revision for o in outcomes}) == COUNT
    cluster.start(leader)
    cluster.wait_serving(leader)
    with cluster.client() as kv:
        items = {item.key: item for item in kv.list(b"k")}
    assert len(items) == COUNT
    for number, outcome in enumerate(outcomes):
        item = items[b"k%05d" % number]
        assert (item.value, item.version) == (b"%d" % number, 1)
        assert item.key_revision == item.created == outcome.key_revision


@pytest.mark.parametrize("pipeline", [True, False])
def test_a_pipeline_has_an_outcome_for_each_call_in_order(node: Cluster, pipeline: bool) -> None:
    with node.client(pipeline=pipeline) as kv:
        kv.put("there", "1")
        with kv.pipeline() as many:
            first = many.put("a", "1")
            refused = many.put("there", "2", expected=0)
            many.get("there")
            many.get("nowhere")
            many.delete("nothing")
            large = many.put("large", bytes(300_000))
        assert first.is_known
        assert large.is_known
        one, two, three, four, five, six = many.results()
        assert isinstance(two, ConditionFailed)
        with pytest.raises(ConditionFailed):
            refused.result()
        assert (one, three.value, four, five.count) == (first.result(), b"1", None, 0)
        assert isinstance(six, Written)


def test_a_pipeline_accepts_more_writes_than_a_session_window(node: Cluster) -> None:
    with node.client(timeout=60.0) as kv:
        with kv.pipeline() as many:
            puts = [many.put(b"k%d" % number, b"v") for number in range(6_000)]
            puts[-1].result()  # the last put waits for all others
            last = many.get(b"k5999")
        assert [o for o in many.results() if isinstance(o, RequestError)] == []
        item = last.result()
        assert item is not None
        assert item.key_revision == puts[-1].result().key_revision
        assert kv.count(b"k") == 6_000


def test_a_recorded_history_of_pipelined_calls_is_linearizable(cluster: Cluster) -> None:
    async def record() -> Iterable[Operation]:
        async with cluster.async_client() as one, cluster.async_client(pipeline=False) as two:
            recorders = [AsyncRecorder(client, i) for client in (one, two) for i in range(8)]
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
