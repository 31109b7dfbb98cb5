"""How the etcd port shares memory, connections, requests at the node and time between users."""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import Context
from time import monotonic, perf_counter
from typing import Any

import pytest

from dkv.etcd.budgets import Account, Budget, BudgetLimits, Budgets, Work
from dkv.etcd.errors import EtcdError
from dkv.etcd.scheduler import OWNER, SLICE_S, FairLoop
from dkv.etcd.transport.connection import Connection, Connections
from dkv.limits import ETCD_MAX_USER_READS, ETCD_STALL_S, MIB
from tests.support.etcd.handlers import connections_of


def with_budgets(test: Callable[[Budgets], Coroutine[Any, Any, None]]) -> Callable[[], None]:
    def run() -> None:
        budgets = Budgets()
        budgets.limits = BudgetLimits(port_bytes=1_200, user_bytes=1_000, unauthenticated_bytes=500)
        with asyncio.Runner(loop_factory=FairLoop) as runner:
            runner.run(test(budgets))

    return run


def holding(budget: Budget, size: int) -> Account:
    account = Account(budget)
    account.charge(size)
    return account


def closed(*accounts: Account) -> list[bool]:
    return [account.is_closed for account in accounts]


# -- memory ---------------------------------------------------------------------------------------
@with_budgets
async def test_the_user_who_holds_most_gives_way(budgets: Budgets) -> None:
    small_calls = [holding(budgets.of("greedy"), 10) for _ in range(100)]
    assert not any(closed(*small_calls))
    assert not holding(budgets.of("modest"), 400).is_closed
    assert 1_100 < budgets.held_bytes <= 1_200


@with_budgets
async def test_a_user_loses_stalled_calls_first_and_renewals_last(budgets: Budgets) -> None:
    renewals, large, stalled = (holding(budgets.of("web"), size) for size in (500, 300, 200))
    renewals.is_urgent = True
    stalled.waiting_since_s = monotonic() - 5
    renewals.charge(1)
    assert closed(renewals, large, stalled) == [False, False, True]
    renewals.charge(300)
    assert closed(renewals, large) == [False, True]


@with_budgets
async def test_unauthenticated_clients_displace_only_older_ones(budgets: Budgets) -> None:
    user = holding(budgets.of("web"), 1_000)
    flood = [holding(budgets.unauthenticated, 10) for _ in range(500)]
    login = holding(budgets.unauthenticated, 100)
    assert closed(user, flood[0], login) == [False, True, False]
    login.move_to(budgets.of("root"))
    assert budgets.held_bytes == 1_100
    assert budgets.unauthenticated.held_bytes <= 400


@with_budgets
async def test_only_a_client_that_does_not_read_times_out(budgets: Budgets) -> None:
    stalled, resumed, excused = (holding(budgets.of("web"), 1) for _ in range(3))
    stalled.begin_stall()
    resumed.begin_stall()
    resumed.end_stall()
    excused.begin_stall(lambda: True)
    budgets.evict_stalled(monotonic() + ETCD_STALL_S + 1)
    assert closed(stalled, resumed, excused) == [True, False, False]


# -- connections ----------------------------------------------------------------------------------
def busy_connection(connections: Connections, user: str) -> Connection:
    connection = connections.open()
    connection.assign(connections.budgets.of(user))
    connection.begin_call()
    return connection


@with_budgets
async def test_a_user_with_all_connections_yields_up_to_an_equal_part(budgets: Budgets) -> None:
    connections = connections_of(budgets)
    greedy = [busy_connection(connections, "greedy") for _ in range(8)]
    admin = [busy_connection(connections, "root") for _ in range(4)]
    for user in ("greedy", "root"):
        with pytest.raises(EtcdError, match="too many connections"):
            busy_connection(connections, user)
    assert [x for x in greedy + admin if x.is_closing()] == greedy[4:]


@with_budgets
async def test_a_flood_of_connections_displaces_only_its_own(budgets: Budgets) -> None:
    connections = connections_of(budgets, 36)
    others = [busy_connection(connections, "web") for _ in range(32)]
    others[0].end_call()
    others.append(connections.open("10.0.0.1"))
    for _ in range(100):
        connections.open("10.0.0.6")
    assert len(connections.all) == 36
    assert connections.all.issuperset(others)


# -- requests at the node -------------------------------------------------------------------------
@with_budgets
async def test_reads_in_flight_leave_memory_for_their_responses(budgets: Budgets) -> None:
    async def free_slots(user: str) -> int:
        slots = 0
        with suppress(EtcdError):
            while True:
                await budgets.of(user).windows[Work.READ].acquire(timeout_s=0)
                slots += 1
        return slots

    budgets.limits = BudgetLimits(port_bytes=150 * MIB, user_bytes=100 * MIB)
    holding(budgets.of("greedy"), 80 * MIB)
    assert await free_slots("greedy") == 10  # the rest of its own budget
    assert await free_slots("modest") == 25  # the rest of the port's
    assert await free_slots("late") == 6  # guaranteed


@with_budgets
async def test_full_windows_stop_no_other_user_and_lose_no_slot(budgets: Budgets) -> None:
    budgets.limits = BudgetLimits()
    window, second, third = (budgets.of(user).windows[Work.READ] for user in "abc")
    for _ in range(ETCD_MAX_USER_READS):
        await window.acquire()
        await second.acquire()
    await third.acquire(timeout_s=0)
    third.release()
    with pytest.raises(EtcdError, match="too many requests"):
        await window.acquire(timeout_s=0)
    early, late, last = (asyncio.create_task(window.acquire()) for _ in range(3))
    follow_up = asyncio.create_task(window.acquire(is_follow_up=True))
    await asyncio.sleep(0)
    window.release()
    await follow_up
    early.cancel()
    window.release()
    late.cancel()  # it has been given the slot, and must pass it on
    await last
    assert budgets.in_flight[Work.READ] == 2 * ETCD_MAX_USER_READS


# -- time -----------------------------------------------------------------------------------------
def start(account: Account, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
    context = Context()
    context.run(OWNER.set, account)
    return asyncio.create_task(work, context=context)


@with_budgets
async def test_other_users_and_renewals_overtake_a_backlog(budgets: Budgets) -> None:
    order = []

    async def work(name: str, duration_s: float = 0) -> None:
        end_s = perf_counter() + duration_s
        while perf_counter() <= end_s:
            pass
        order.append(name)

    greedy = Account(budgets.of("greedy"))
    renewal = Account(greedy.budget)
    renewal.is_urgent = True
    await asyncio.gather(
        *[start(greedy, work("backlog", SLICE_S)) for _ in range(5)],
        start(renewal, work("renewal")),
        start(Account(budgets.of("other")), work("other")),
    )
    assert order[:3] == ["renewal", "backlog", "other"]
