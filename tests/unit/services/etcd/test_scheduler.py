"""The order in which the etcd port parses input and runs tasks."""

import asyncio
from collections.abc import AsyncIterator
from contextvars import Context
from dataclasses import dataclass
from unittest.mock import patch

import pytest

from dkv_services.etcd.budgets import Budgets, ResourceAccount
from dkv_services.etcd.call import EtcdCall
from dkv_services.etcd.handlers.registry import HANDLERS
from dkv_services.etcd.proto import etcd_pb2 as pb
from dkv_services.etcd.scheduler import SLICE_S, TASK_OWNER, FairLoop, RunQueue
from tests.support.etcd.handlers import PortFixture, with_port
from tests.support.etcd.secured_port import secured_port


@dataclass
class RecordingSource:
    """A connection with pending input.

    Attributes:
        name: Identifies the connection in `parsed`.
        parsed: Receives the name when the scheduler lets the connection parse its input.
        turns: How often the connection has parsed input. A login takes only a few turns.
        virtual_time_s: The parsing time that the scheduler has charged to the connection.
    """

    name: str
    parsed: asyncio.Queue[str]
    turns: int = 0
    virtual_time_s: float = 0.0

    def parse_input(self) -> None:
        self.parsed.put_nowait(self.name)


def test_a_login_in_progress_goes_before_new_and_flooding_connections() -> None:
    async def parse_order() -> list[str]:
        parsed: asyncio.Queue[str] = asyncio.Queue()
        sources = [
            RecordingSource("flooding", parsed, turns=100, virtual_time_s=0.1),
            RecordingSource("new", parsed),
            RecordingSource("logging in", parsed, turns=2, virtual_time_s=0.002),
        ]
        # The etcd port sets this option for the queue of its unauthenticated connections.
        queue = RunQueue(prefers_new_sources=True)
        for source in sources:
            queue.add_source(asyncio.get_running_loop(), source)
        return [await parsed.get() for _ in sources]

    assert asyncio.run(parse_order()) == ["logging in", "new", "flooding"]


@pytest.mark.parametrize("is_urgent", [False, True], ids=["normal", "urgent"])
def test_a_backlog_of_tasks_delays_new_input_but_does_not_starve_it(is_urgent: bool) -> None:
    order: asyncio.Queue[str] = asyncio.Queue()
    account = ResourceAccount(Budgets().for_user("busy"))
    account.is_urgent = is_urgent
    context = Context()
    context.run(TASK_OWNER.set, account)

    def slow_step() -> None:
        clock.return_value += 2 * SLICE_S
        order.put_nowait("step")

    async def count_steps_before_input() -> int:
        loop = asyncio.get_running_loop()
        source = RecordingSource("input", order)
        loop.call_soon(account.run_queue.add_source, loop, source, context=context)
        for _ in range(20):
            loop.call_soon(slow_step, context=context)
        return [await order.get() for _ in range(21)].index("input")

    with (
        patch("dkv_services.etcd.scheduler.perf_counter", return_value=0.0) as clock,
        asyncio.Runner(loop_factory=FairLoop) as runner,
    ):
        assert 1 < runner.run(count_steps_before_input()) < 20


@pytest.mark.parametrize(
    ("user", "method"), [("other", "KV.Put"), ("busy", "Lease.LeaseKeepAlive")]
)
def test_other_users_and_lease_renewals_overtake_a_backlog_of_calls(user: str, method: str) -> None:
    backlog = 30
    slow_calls = 0
    slow_steps = 0
    steps_waited: int | None = None

    async def slow_range(_call: EtcdCall, _request: object) -> pb.RangeResponse:
        nonlocal slow_calls, slow_steps
        slow_calls += 1
        while steps_waited is None:
            await asyncio.sleep(0)
            slow_steps += 1
            clock.return_value += SLICE_S
        return pb.RangeResponse()

    async def one_step(_call: EtcdCall, _request: object) -> pb.PutResponse:
        nonlocal steps_waited
        steps_before = slow_steps
        await asyncio.sleep(0)
        steps_waited = slow_steps - steps_before
        return pb.PutResponse()

    async def streamed_step(call: EtcdCall, requests: object) -> AsyncIterator[pb.PutResponse]:
        yield await one_step(call, requests)

    @with_port
    async def check(port: PortFixture) -> None:
        for name in {user, "busy"}:
            await port.kv.access.grant(name, write="k")
        async with secured_port(port) as send:
            flood = [asyncio.create_task(send("busy", "KV.Range")) for _ in range(backlog)]
            while slow_calls < backlog:
                await asyncio.sleep(0)
            await asyncio.gather(send(user, method), *flood)

    handlers = {"KV.Range": slow_range, "KV.Put": one_step, "Lease.LeaseKeepAlive": streamed_step}
    with (
        patch("dkv_services.etcd.scheduler.perf_counter", return_value=0.0) as clock,
        patch.dict(HANDLERS, handlers),
    ):
        check()
    assert steps_waited < backlog / 2  # Without the scheduler, a step waits for the whole backlog.
