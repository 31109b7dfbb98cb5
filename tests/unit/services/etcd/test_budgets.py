"""Sharing of memory, connections and CPU time at the etcd port.

Lease renewals are urgent: they run first and are evicted last. `test_memory_rule.py` covers slow
clients.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextvars import Context
from random import Random
from typing import Any
from unittest.mock import Mock, patch

import pytest

from dkv._limits import MIB
from dkv_services.etcd.budgets import Budget, Budgets, ResourceAccount
from dkv_services.etcd.errors import EtcdError
from dkv_services.etcd.scheduler import SLICE_S, TASK_OWNER, FairLoop
from dkv_services.etcd.transport.connection import CALL_BYTES, EtcdConnection, EtcdConnections
from tests.support.etcd.handlers import make_connections


def with_budgets(test: Callable[[Budgets], Coroutine[Any, Any, None]]) -> Callable[[], None]:
    def run() -> None:
        budgets = Budgets()
        budgets.memory.limit_bytes = 1_000
        budgets.unauthenticated.memory.limit_bytes = 500
        with asyncio.Runner(loop_factory=FairLoop) as runner:
            runner.run(test(budgets))

    return run


def open_account(budget: Budget, size: int) -> ResourceAccount:
    account = ResourceAccount(budget)
    account.charge(size)
    return account


def are_closed(*accounts: ResourceAccount) -> list[bool]:
    return [account.is_closed for account in accounts]


# -- memory ---------------------------------------------------------------------------------------


@with_budgets
async def test_lagging_calls_are_evicted_first_and_renewals_last(budgets: Budgets) -> None:
    renewals, large, lagging = (
        open_account(budgets.for_user("web"), size) for size in (500, 300, 200)
    )
    renewals.is_urgent = True
    budgets.memory.clock = Mock(return_value=0)
    lagging.begin_client_wait()
    budgets.memory.clock.return_value = 1.9
    renewals.charge(1)
    assert are_closed(renewals, large, lagging) == [False, False, True]
    renewals.charge(300)
    assert are_closed(renewals, large) == [False, True]


def test_open_streams_cannot_keep_out_every_large_request() -> None:
    budget = Budgets().for_user("web")
    streams = open_account(budget, budget.memory.limit_bytes - MIB)
    older, newer = ResourceAccount(budget), ResourceAccount(budget)
    older.is_request = newer.is_request = True
    older.charge(MIB // 2)
    newer.charge(MIB)
    assert are_closed(streams, older, newer) == [True, False, True]


@with_budgets
async def test_unauthenticated_clients_evict_only_older_unauthenticated_clients(
    budgets: Budgets,
) -> None:
    user = open_account(budgets.for_user("web"), 900)
    flood = [open_account(budgets.unauthenticated, 10) for _ in range(500)]
    login = open_account(budgets.unauthenticated, 100)
    assert are_closed(user, flood[0], login) == [False, True, False]
    login.move_to(budgets.for_user("root"))
    assert budgets.memory.used_bytes == 1_000
    assert budgets.unauthenticated.memory.used_bytes <= 400


async def yield_to_others(times: int) -> None:
    for _ in range(times):
        await asyncio.sleep(0)


async def serve_random_read(account: ResourceAccount, random: Random) -> None:
    """Read and send a response of any permitted size, at a random pace."""
    memory = account.budget.memory
    try:
        for _ in range(random.randint(1, memory.max_response_bytes // MIB)):
            await yield_to_others(random.randrange(3))
            await memory.reserve(account, MIB)
            assert memory.used_bytes <= 3 / 4 * memory.limit_bytes
        memory.begin_sending(account)
        await yield_to_others(random.randrange(30))
    finally:
        account.close()


@with_budgets
async def test_reads_that_fit_all_finish_within_the_limit(budgets: Budgets) -> None:
    memory = budgets.memory
    memory.limit_bytes = 16 * MIB
    for seed in range(20):
        random = Random(seed)
        accounts = [ResourceAccount(budgets.for_user(random.choice("ab"))) for _ in range(12)]
        tasks = [asyncio.create_task(serve_random_read(account, random)) for account in accounts]
        for index in random.sample(range(len(tasks)), 4):
            await yield_to_others(random.randint(1, 20))
            if random.random() < 0.5:
                accounts[index].evict("")
                await yield_to_others(random.randrange(20))
            tasks[index].cancel()
        for _ in range(1_000):  # More than all reads take in sequence.
            if not all(task.done() for task in tasks):
                await asyncio.sleep(0)
        assert all(task.done() for task in tasks), f"deadlock with seed {seed}"
        await asyncio.gather(*[task for task in tasks if not task.cancelled()])
        assert (memory.used_bytes, memory.exclusive_reader) == (0, None)


@with_budgets
async def test_write_that_is_evicted_while_it_waits_blocks_no_other(budgets: Budgets) -> None:
    memory = budgets.memory
    running, evicted, last = (ResourceAccount(budgets.for_user("web")) for _ in range(3))
    await memory.start_write(running, MIB)
    waiters = [asyncio.create_task(memory.start_write(call, MIB)) for call in (evicted, last)]
    await yield_to_others(3)
    evicted.evict("")
    running.close()
    await waiters[0]  # Its cancellation has not arrived yet.
    evicted.close()
    await yield_to_others(9)
    assert waiters[1].done()


@with_budgets
async def test_read_does_not_wait_for_memory_that_idle_streams_hold(budgets: Budgets) -> None:
    budgets.memory.limit_bytes = 16 * MIB
    streams = open_account(budgets.for_user("web"), 13 * MIB)
    assert not budgets.memory.would_wait(ResourceAccount(streams.budget), MIB)


@with_budgets
async def test_read_does_not_wait_for_renewals_or_small_responses(budgets: Budgets) -> None:
    memory = budgets.memory
    memory.limit_bytes = 16 * MIB
    renewals, small = (open_account(budgets.for_user("web"), size) for size in (13 * MIB, 100))
    renewals.is_urgent = True
    memory.begin_sending(renewals)
    memory.begin_sending(small)
    assert not memory.would_wait(ResourceAccount(small.budget), MIB)


# -- connections ----------------------------------------------------------------------------------
def busy_connection(connections: EtcdConnections, user: str) -> EtcdConnection:
    connection = connections.open()
    connection.assign(connections.budgets.for_user(user))
    connection.begin_call()
    return connection


@with_budgets
async def test_connections_are_rebalanced_to_equal_shares(budgets: Budgets) -> None:
    connections = make_connections(budgets)
    greedy = [busy_connection(connections, "greedy") for _ in range(8)]
    admin = [busy_connection(connections, "root") for _ in range(4)]
    for user in ("greedy", "root"):
        with pytest.raises(EtcdError, match="too many connections"):
            busy_connection(connections, user)
    assert [connection for connection in greedy + admin if connection.is_closing()] == greedy[4:]


@with_budgets
async def test_connection_flood_evicts_only_its_own_host(budgets: Budgets) -> None:
    connections = make_connections(budgets, 36)
    others = [busy_connection(connections, "web") for _ in range(32)]
    others[0].end_call()
    others.append(connections.open("10.0.0.1"))
    for _ in range(100):
        connections.open("10.0.0.6")
    assert len(connections.all) == 36
    assert connections.all.issuperset(others)


# -- time -----------------------------------------------------------------------------------------
def start(account: ResourceAccount, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
    context = Context()
    context.run(TASK_OWNER.set, account)
    return asyncio.create_task(work, context=context)


@with_budgets
async def test_other_users_and_renewals_overtake_a_backlog(budgets: Budgets) -> None:
    order = []

    async def work(name: str, duration_s: float = 0) -> None:
        clock.return_value += duration_s
        order.append(name)

    greedy = ResourceAccount(budgets.for_user("greedy"))
    renewal = ResourceAccount(greedy.budget)
    renewal.is_urgent = True
    with patch("dkv_services.etcd.scheduler.perf_counter", return_value=0.0) as clock:
        await asyncio.gather(
            # Each of these tasks overruns a time slice of the scheduler.
            *[start(greedy, work("backlog", 2 * SLICE_S)) for _ in range(5)],
            start(renewal, work("renewal")),
            start(ResourceAccount(budgets.for_user("other")), work("other")),
        )
    assert order[:3] == ["renewal", "backlog", "other"]


def test_connection_that_fills_the_pool_with_calls_is_evicted_before_idle_ones() -> None:
    budget = Budgets().for_user("app")
    idle, busy = ResourceAccount(budget), ResourceAccount(budget)
    idle.charge(2 * CALL_BYTES)
    busy.calls = budget.memory.limit_bytes // CALL_BYTES
    busy.charge(busy.calls * CALL_BYTES)
    assert (idle.is_closed, busy.is_closed) == (False, True)
