"""The rows of the tables, in the order in which they run."""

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
    independent_gets,
    load_long_list,
    open_loop,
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


_FAST_CALL = Plan(Metric.MEDIAN_MS, rounds=7, seconds=0.2)
_SLOW_CALL = Plan(Metric.MEDIAN_MS, rounds=5, seconds=0.45)
_THROUGHPUT = Plan(Metric.PER_SECOND, rounds=5, seconds=0.4)
_SLOW_THROUGHPUT = Plan(Metric.PER_SECOND, rounds=3, seconds=0.8)
# Each client needs a few dozen reads to find out whether witnesses help it.
_MANY_CLIENTS = Plan(Metric.PER_SECOND, rounds=3, seconds=2.0)
_WRITE_THROUGHPUT = Plan(Metric.PER_SECOND, rounds=3, seconds=2.0, compacts=True)
_OPEN_LOOP = Plan(Metric.P99_MS, rounds=3, seconds=3.0)
_FAN_OUT = Plan(Metric.MEDIAN_MS, rounds=3, seconds=0.6)
# A median would hide one slow node among three, and the checkpoints that large values cause.
_WATCH = Plan(Metric.MEAN_MS, rounds=3, seconds=2.6)
_LARGE_PUT = Plan(Metric.MEAN_MS, rounds=3, seconds=0.4)
# These runs last as long as their single operation takes.
_ONE_SHOT = Plan(Metric.MEDIAN_MS, rounds=3, seconds=0)

_PUT = ClientWorkload("put", "one thread", _FAST_CALL, partial(calls, Caller.put))
_GET = ClientWorkload("get", "one thread", _FAST_CALL, partial(calls, Caller.get))
_LOCK = ClientWorkload("lock", "acquire and release", _SLOW_CALL, partial(calls, Caller.lock))
_PUT_64 = ClientWorkload(
    "put-64", "64 tasks", _WRITE_THROUGHPUT, partial(async_calls, AsyncCaller.put, tasks=64)
)

DELAYED_WORKLOADS = (
    _PUT,
    _GET,
    _LOCK,
    _PUT_64,
    ClientWorkload(
        "open", "300 puts and 300 gets a second", _OPEN_LOOP, partial(open_loop, per_second=300)
    ),
)
CLIENT_WORKLOADS = (
    _PUT,
    _GET,
    ClientWorkload(
        "cas", "compare-and-swap, one thread", _FAST_CALL, partial(calls, Caller.compare_and_swap)
    ),
    ClientWorkload("get-16", "16 threads", _THROUGHPUT, partial(calls, Caller.get, threads=16)),
    _PUT_64,
    ClientWorkload(
        "get-64", "64 tasks", _THROUGHPUT, partial(async_calls, AsyncCaller.get, tasks=64)
    ),
    ClientWorkload("get-200", "200 clients", _MANY_CLIENTS, partial(independent_gets, clients=200)),
    ClientWorkload("list", "1,000 keys", _SLOW_CALL, partial(calls, Caller.list_short)),
    _LOCK,
    ClientWorkload(
        "handover-64", "64 clients share a lock", _SLOW_THROUGHPUT, partial(handovers, clients=64)
    ),
    ClientWorkload(
        "watch", "from a put to its event", _WATCH, partial(events, clients=3, keys=3, pause_s=0.02)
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
    ClientWorkload("put-100k", "100 KiB values", _LARGE_PUT, partial(calls, Caller.put_large)),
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
