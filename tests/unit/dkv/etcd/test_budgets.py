"""Fair sharing of memory, connections, in-flight requests and CPU time at the etcd port.

A `Budget` tracks the resources of one user, and `Budgets` those of the whole port. An account holds
the memory of one call or connection, and is closed when it is evicted. Lease renewals are urgent:
they run first and are evicted last. A call is stalled while its client does not read the response.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import Context
from time import monotonic
from typing import Any
from unittest.mock import patch

import pytest

from dkv.etcd.budgets import Budget, BudgetLimits, Budgets, RequestKind, ResourceAccount
from dkv.etcd.errors import EtcdError
from dkv.etcd.scheduler import SLICE_S, TASK_OWNER, FairLoop
from dkv.etcd.transport.connection import Connection, Connections
from dkv.limits import ETCD_MAX_USER_READS, ETCD_STALL_S, MIB
from tests.support.etcd.handlers import make_connections


def with_budgets(test: Callable[[Budgets], Coroutine[Any, Any, None]]) -> Callable[[], None]:
    def run() -> None:
        budgets = Budgets()
        budgets.limits = BudgetLimits(port_bytes=1_200, user_bytes=1_000, unauthenticated_bytes=500)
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
async def test_largest_user_is_evicted_first(budgets: Budgets) -> None:
    small_calls = [open_account(budgets.for_user("greedy"), 10) for _ in range(100)]
    assert not any(are_closed(*small_calls))
    assert not open_account(budgets.for_user("modest"), 400).is_closed
    assert 1_100 < budgets.used_bytes <= 1_200


@with_budgets
async def test_stalled_calls_are_evicted_first_and_renewals_last(budgets: Budgets) -> None:
    renewals, large, stalled = (
        open_account(budgets.for_user("web"), size) for size in (500, 300, 200)
    )
    renewals.is_urgent = True
    stalled.waiting_since_s = monotonic() - 5
    renewals.charge(1)
    assert are_closed(renewals, large, stalled) == [False, False, True]
    renewals.charge(300)
    assert are_closed(renewals, large) == [False, True]


@with_budgets
async def test_unauthenticated_clients_evict_only_older_unauthenticated_clients(
    budgets: Budgets,
) -> None:
    user = open_account(budgets.for_user("web"), 1_000)
    flood = [open_account(budgets.unauthenticated, 10) for _ in range(500)]
    login = open_account(budgets.unauthenticated, 100)
    assert are_closed(user, flood[0], login) == [False, True, False]
    login.move_to(budgets.for_user("root"))
    assert budgets.used_bytes == 1_100
    assert budgets.unauthenticated.used_bytes <= 400


@with_budgets
async def test_only_stalled_clients_time_out(budgets: Budgets) -> None:
    reasons: list[str] = []
    budget = budgets.for_user("web")
    stalled, resumed, exempt = (ResourceAccount(budget, reasons.append) for _ in range(3))
    stalled.begin_stall()
    resumed.begin_stall()
    resumed.end_stall()
    exempt.begin_stall(is_exempt=lambda: True)
    budgets.evict_stalled(monotonic() + ETCD_STALL_S + 1)
    assert are_closed(stalled, resumed, exempt) == [True, False, False]
    assert reasons == [f"the client has not read any responses for {ETCD_STALL_S}s"]


# -- connections ----------------------------------------------------------------------------------
def busy_connection(connections: Connections, user: str) -> Connection:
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


# -- requests at the node -------------------------------------------------------------------------
@with_budgets
async def test_in_flight_reads_reserve_memory_for_responses(budgets: Budgets) -> None:
    async def free_slots(user: str) -> int:
        slots = 0
        with suppress(EtcdError):
            while True:
                await budgets.for_user(user).limiters[RequestKind.READ].acquire(timeout_s=0)
                slots += 1
        return slots

    budgets.limits = BudgetLimits(port_bytes=150 * MIB, user_bytes=100 * MIB)
    open_account(budgets.for_user("greedy"), 80 * MIB)
    assert await free_slots("greedy") == 10  # Limited by the user's remaining memory.
    assert await free_slots("modest") == 25  # Limited by the port's remaining memory.
    assert await free_slots("late") == 6  # The guaranteed minimum.


@with_budgets
async def test_full_limiter_blocks_no_other_user_and_leaks_no_slot(budgets: Budgets) -> None:
    budgets.limits = BudgetLimits()
    limiter, second, third = (budgets.for_user(user).limiters[RequestKind.READ] for user in "abc")
    for _ in range(ETCD_MAX_USER_READS):
        await limiter.acquire()
        await second.acquire()
    await third.acquire(timeout_s=0)
    third.release()
    with pytest.raises(EtcdError, match="too many requests"):
        await limiter.acquire(timeout_s=0)
    early, late, last = (asyncio.create_task(limiter.acquire()) for _ in range(3))
    # A request for a call that already has part of its result goes first.
    continuation = asyncio.create_task(limiter.acquire(has_partial_result=True))
    await asyncio.sleep(0)
    limiter.release()
    await continuation
    early.cancel()
    limiter.release()
    late.cancel()  # This waiter was already granted the slot, and must pass it on.
    await last
    assert budgets.in_flight[RequestKind.READ] == 2 * ETCD_MAX_USER_READS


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
    with patch("dkv.etcd.scheduler.perf_counter", return_value=0.0) as clock:
        await asyncio.gather(
            # Each of these tasks overruns a time slice of the scheduler.
            *[start(greedy, work("backlog", 2 * SLICE_S)) for _ in range(5)],
            start(renewal, work("renewal")),
            start(ResourceAccount(budgets.for_user("other")), work("other")),
        )
    assert order[:3] == ["renewal", "backlog", "other"]
