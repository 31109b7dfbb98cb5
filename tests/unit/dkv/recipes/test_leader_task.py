"""A leader task runs its function only as the leader, and one run at a time."""

import asyncio
import threading
from itertools import pairwise
from queue import Queue

import pytest

from dkv._limits import DEFAULT_VALUE_BYTES
from dkv.client import AsyncClient, Denied, Invalid, LeaseLost
from dkv.recipes import AsyncLeadership, AsyncLeaderTask, Leadership, LeaderTask
from dkv.testing import MemoryCluster
from tests.support.client.memory_cluster import with_memory_cluster
from tests.support.waiting import WAIT_TIMEOUT_S


class SlowToStop:
    """A function that runs until it is cancelled, and then cleans up until `may_finish` is set."""

    def __init__(self) -> None:
        self.runs: asyncio.Queue[AsyncLeadership] = asyncio.Queue()
        self.cancelled = asyncio.Event()
        self.may_finish = asyncio.Event()

    async def __call__(self, leadership: AsyncLeadership) -> None:
        self.runs.put_nowait(leadership)
        try:
            await asyncio.Future()
        finally:
            self.cancelled.set()
            await asyncio.wait_for(self.may_finish.wait(), WAIT_TIMEOUT_S)


@with_memory_cluster
async def test_resigns_only_after_the_function_has_finished(kv: AsyncClient) -> None:
    function = SlowToStop()
    task = AsyncLeaderTask(kv, "app/job", function, value="a")
    foreground = asyncio.create_task(task.run())
    leadership = await function.runs.get()
    leader = await kv.election("app/job").leader()
    assert (leader.text, leader.create_revision) == ("a", leadership.token)
    foreground.cancel()
    await function.cancelled.wait()
    await leadership.proclaim("stopping")
    assert (await kv.election("app/job").leader()).text == "stopping"
    assert task.is_leader
    function.may_finish.set()
    await asyncio.wait([foreground])
    assert not task.is_leader
    assert not await kv.count("app/")


@with_memory_cluster
async def test_campaigns_again_once_the_lost_run_has_finished(
    cluster: MemoryCluster, kv: AsyncClient
) -> None:
    function = SlowToStop()
    async with AsyncLeaderTask(kv, "app/job", function) as task:
        first = await function.runs.get()
        cluster.disconnect(kv)
        cluster.advance(60)
        await function.cancelled.wait()
        cluster.reconnect(kv)
        async with kv.watch(prefix="app/", revision=first.token + 1, only="puts") as campaigns:
            assert not await campaigns.next(0.05)
        assert not task.is_leader
        function.may_finish.set()
        second = await function.runs.get()
        assert await kv.txn([second.held])
        assert not await kv.txn([first.held])
        with pytest.raises(LeaseLost):
            first.check()


@pytest.mark.ci
@pytest.mark.parametrize(("fails", "delays"), [(True, [0.05, 0.1, 0.2]), (False, [0.05] * 3)])
@with_memory_cluster
async def test_restarts_after_a_delay(
    kv: AsyncClient, caplog: pytest.LogCaptureFixture, fails: bool, delays: list[float]
) -> None:
    starts = []

    async def function(_leadership: AsyncLeadership) -> None:
        starts.append(asyncio.get_running_loop().time())
        if len(starts) > len(delays):
            await task.close()
        if fails:
            raise ValueError("a bug")

    task = AsyncLeaderTask(kv, "app/job", function, restart_delay=0.05)
    await task.run()
    for (earlier, later), delay in zip(pairwise(starts), delays, strict=True):
        # A timer may fire one clock tick early, which is 16 ms on Windows.
        assert later - earlier > delay - 0.02
    assert ("a bug" in caplog.text) == fails


def test_does_not_start_without_access() -> None:
    with MemoryCluster() as cluster, pytest.raises(Denied):
        LeaderTask(cluster.client(name="app", write=["other/"]), "job", print).run()


def test_invalid_campaign_stops_the_task() -> None:
    with MemoryCluster() as cluster, pytest.raises(Invalid):
        LeaderTask(cluster.client(), "job", print, value=bytes(DEFAULT_VALUE_BYTES + 1)).run()


@pytest.mark.ci
def test_thread_is_signalled_on_loss_and_on_close() -> None:
    runs: Queue[Leadership] = Queue()
    was_leader_when_stopped = []

    def function(leadership: Leadership) -> None:
        runs.put(leadership)
        assert leadership.stopping.wait(WAIT_TIMEOUT_S)
        was_leader_when_stopped.append(kv.txn([leadership.held]).succeeded)

    with MemoryCluster() as cluster:
        kv = cluster.client()
        with LeaderTask(kv, "job", function):
            first = runs.get(timeout=WAIT_TIMEOUT_S)
            kv.delete_prefix("job/")
            assert runs.get(timeout=WAIT_TIMEOUT_S).token > first.token
        assert was_leader_when_stopped == [False, True]
        assert not kv.count("job/")


@pytest.mark.parametrize("target", ["task", pytest.param("client", marks=pytest.mark.ci)])
def test_function_may_close_its_task_or_client(target: str) -> None:
    stopped = threading.Event()

    def function(leadership: Leadership) -> None:
        (task if target == "task" else kv).close()
        leadership.stopping.wait()
        stopped.set()

    with MemoryCluster() as cluster:
        kv = cluster.client()
        task = LeaderTask(kv, "job", function)
        task.run()
        assert stopped.wait(WAIT_TIMEOUT_S)


@pytest.mark.ci
@with_memory_cluster
async def test_cancelled_function_may_close_its_task(kv: AsyncClient) -> None:
    async def run_once(_leadership: object) -> None:
        try:
            await kv.delete_prefix("app/")  # This ends the leadership.
            await asyncio.Event().wait()
        finally:
            await task.close()

    task = AsyncLeaderTask(kv, "app/job", run_once)
    await task.run()
    assert await kv.count("app/") == 0
