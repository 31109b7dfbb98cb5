"""The rows of the table, in the order in which they run."""

import signal
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple

from benchmarks.clients.drivers import (
    AsyncCaller,
    Caller,
    async_calls,
    calls,
    events,
    failover,
    handovers,
    load_long_list,
    puts_with_idle_watches,
    renewals,
)
from benchmarks.clients.interface import Store
from benchmarks.clients.timing import Trial
from benchmarks.harness.results import Metric, Run
from benchmarks.harness.rounds import Plan


class ClientWorkload(NamedTuple):
    """A row. `driver` measures one run, and `load` writes any data that only this row needs."""

    name: str
    description: str
    plan: Plan
    driver: Callable[[Trial], Run | Awaitable[Run]]
    load: Callable[[Store], None] | None = None


_FAST_CALL = Plan(Metric.MEDIAN_MS, rounds=9, seconds=0.2)
_SLOW_CALL = Plan(Metric.MEDIAN_MS, rounds=9, seconds=0.45)
_THROUGHPUT = Plan(Metric.PER_SECOND, rounds=5, seconds=0.4)
_SLOW_THROUGHPUT = Plan(Metric.PER_SECOND, rounds=3, seconds=0.8)
_FAN_OUT = Plan(Metric.MEDIAN_MS, rounds=3, seconds=0.6)
# A median would hide one slow node among three, and the checkpoints that large values cause.
_WATCH = Plan(Metric.MEAN_MS, rounds=5, seconds=2.6)
_LARGE_PUT = Plan(Metric.MEAN_MS, rounds=3, seconds=0.4)
# These runs last as long as their single operation takes.
_ONE_SHOT = Plan(Metric.MEDIAN_MS, rounds=3, seconds=0)
_RENEWAL = Plan(Metric.CPU_PERCENT, rounds=3, seconds=0)

CLIENT_WORKLOADS = (
    ClientWorkload("put", "one thread", _FAST_CALL, partial(calls, Caller.put)),
    ClientWorkload("get", "one thread", _FAST_CALL, partial(calls, Caller.get)),
    ClientWorkload(
        "cas", "compare-and-swap, one thread", _FAST_CALL, partial(calls, Caller.compare_and_swap)
    ),
    ClientWorkload("put-16", "16 threads", _THROUGHPUT, partial(calls, Caller.put, threads=16)),
    ClientWorkload("get-16", "16 threads", _THROUGHPUT, partial(calls, Caller.get, threads=16)),
    ClientWorkload("put-async", "one task", _FAST_CALL, partial(async_calls, AsyncCaller.put)),
    ClientWorkload("get-async", "one task", _FAST_CALL, partial(async_calls, AsyncCaller.get)),
    ClientWorkload(
        "put-64", "64 tasks", _THROUGHPUT, partial(async_calls, AsyncCaller.put, tasks=64)
    ),
    ClientWorkload(
        "get-64", "64 tasks", _THROUGHPUT, partial(async_calls, AsyncCaller.get, tasks=64)
    ),
    ClientWorkload(
        "cas-64",
        "64 tasks",
        _THROUGHPUT,
        partial(async_calls, AsyncCaller.compare_and_swap, tasks=64),
    ),
    ClientWorkload("list", "1,000 keys", _SLOW_CALL, partial(calls, Caller.list_short)),
    ClientWorkload("lock", "acquire and release", _SLOW_CALL, partial(calls, Caller.lock)),
    ClientWorkload(
        "handover-8", "8 clients share a lock", _THROUGHPUT, partial(handovers, clients=8)
    ),
    ClientWorkload(
        "handover-64", "64 clients share a lock", _SLOW_THROUGHPUT, partial(handovers, clients=64)
    ),
    ClientWorkload(
        "lock-lease",
        "etcd also takes a lease per lock",
        _SLOW_CALL,
        partial(calls, Caller.lock_with_new_lease),
    ),
    ClientWorkload(
        "handover-64-lease",
        "etcd also takes a lease per lock",
        _SLOW_THROUGHPUT,
        partial(handovers, clients=64, lease_per_lock=True),
    ),
    ClientWorkload(
        "watch", "from a put to its event", _WATCH, partial(events, clients=3, keys=3, pause_s=0.02)
    ),
    ClientWorkload(
        "watch-follower",
        "watchers pinned to followers",
        _WATCH,
        partial(events, clients=2, keys=2, pause_s=0.02, on_followers=True),
    ),
    ClientWorkload(
        "put-watched",
        "one task, idle watches on both followers",
        _FAST_CALL,
        partial(puts_with_idle_watches, watches_per_follower=10),
    ),
    ClientWorkload(
        "fan-1000",
        "one event to 1,000 watches in 10 clients",
        _FAN_OUT,
        partial(events, clients=10, watches_per_client=100, keys=1, pause_s=0.03),
    ),
    ClientWorkload(
        "fan-100",
        "one event to 100 clients",
        _FAN_OUT,
        partial(events, clients=100, keys=1, pause_s=0.05),
    ),
    ClientWorkload(
        "events",
        "64 writers, 999 watched keys",
        _SLOW_THROUGHPUT,
        partial(events, clients=3, watches_per_client=333, keys=999, writers=64),
    ),
    ClientWorkload(
        "leases", "keeping 2,000 leases alive", _RENEWAL, partial(renewals, leases=2_000)
    ),
    ClientWorkload("put-100k", "100 KiB values", _LARGE_PUT, partial(calls, Caller.put_large)),
    ClientWorkload("get-100k", "100 KiB values", _FAST_CALL, partial(calls, Caller.get_large)),
    ClientWorkload(
        "leader-killed", "outage after a crash", _ONE_SHOT, partial(failover, signal.SIGKILL)
    ),
    ClientWorkload(
        "leader-frozen", "outage after a hang", _ONE_SHOT, partial(failover, signal.SIGSTOP)
    ),
    # This row comes last, because its data would affect the others.
    ClientWorkload(
        "list-large",
        "100,000 keys of 1 KiB",
        _ONE_SHOT,
        partial(calls, Caller.list_long),
        load=load_long_list,
    ),
)
