"""What authors of recipes and tools need in addition to the client's stable API.

This module is provisional: a minor release may change it, and the changelog then says how. The
recipes in `dkv.recipes` also use private helpers, which a copy of one must replace. See
docs/reference/lowlevel.md.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from dkv._compat import timers
from dkv._limits import MAX_TAKE_KEYS
from dkv._prefixes import check_prefix
from dkv._protocol import ops
from dkv._protocol.ranges import KeyRange
from dkv._protocol.results import TakenKey, TakeResult
from dkv.client import AsyncClient, Client
from dkv.client._blocking.background_thread import BackgroundRunner
from dkv.client._config.access import ClusterAccess
from dkv.client._lease import AsyncLease, AsyncLossEvent, TxnLease
from dkv.client._locks.contenders import parse_lock_name
from dkv.client._loop_driver import LoopDriver
from dkv.client._results import Response
from dkv.client._txn import (
    AllOf,
    if_present,
    map_result,
    pack_transaction,
    put_sequential,
    take,
    unpack_transaction,
)

__all__ = [
    "MAX_TAKE_KEYS",
    "AllOf",
    "AsyncLossEvent",
    "BackgroundRunner",
    "ClusterAccess",
    "KeyRange",
    "Response",
    "TakeResult",
    "TakenKey",
    "TxnLease",
    "background_runner",
    "check_prefix",
    "claim_loop",
    "create_task",
    "current_time",
    "default_lock_value",
    "if_present",
    "map_result",
    "ops",
    "pack_transaction",
    "parse_lock_name",
    "put_sequential",
    "sleep_step",
    "sleep_until",
    "take",
    "txn_lease",
    "unpack_transaction",
    "wall_time",
]


def background_runner(kv: Client) -> BackgroundRunner:
    """Get access to the thread on which a blocking client runs its leases, locks and watches.

    Args:
        kv: The client.

    Returns:
        The runner for coroutines on that thread.

    Raises:
        Rejected: The client is closed.
    """
    if not isinstance(kv, Client):
        raise TypeError(f"`kv` must be a Client, not {type(kv).__name__}")
    return kv._background


def create_task[T](kv: AsyncClient, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Start a background task that is cancelled when the client is closed.

    The cancelled task can use the client for up to one more second, to clean up. The task's calls
    are not traced; see `dkv.background_work`.

    Args:
        kv: The client.
        coroutine: The work to run in the current event loop.

    Returns:
        The task. The client keeps it from being garbage collected.

    Raises:
        Rejected: The client is closed, or another event loop is using it.
    """
    return _find_driver(kv).create_task(coroutine)


def claim_loop(kv: AsyncClient) -> None:
    """Reserve a client for the running event loop, as every request does.

    Call this before a recipe changes its own state, so that a call from a second thread is rejected
    without any effect.

    Args:
        kv: The client.

    Raises:
        Rejected: Another event loop is using the client.
    """
    _find_driver(kv).claim_loop()


def current_time(kv: AsyncClient) -> float:
    """Read a clock for judging how old a response is.

    Args:
        kv: The client, whose clock `MemoryCluster.advance` may have moved.

    Returns:
        Seconds since an arbitrary start. Unlike the event loop's clock, this one keeps running
        while the machine is suspended.
    """
    return _find_driver(kv).current_time()


def wall_time(kv: AsyncClient) -> float:
    """Read this host's wall clock.

    Args:
        kv: The client, whose clock `MemoryCluster.advance` may have moved.

    Returns:
        Seconds since the Unix epoch.
    """
    return _find_driver(kv).wall_clock.now_s()


async def sleep_until(kv: AsyncClient, time: float) -> None:
    """Wait for a time on the wall clock. A step or a suspend is noticed within a second.

    Args:
        kv: The client.
        time: The value that `wall_time` must reach, in seconds since the Unix epoch.
    """
    while seconds := sleep_step(kv, time):
        await timers.sleep(seconds)


def sleep_step(kv: AsyncClient, time: float) -> float:
    """Pace a loop that waits both for a time on the wall clock and for something else.

    Args:
        kv: The client.
        time: The value that `wall_time` must reach, in seconds since the Unix epoch.

    Returns:
        The seconds to wait before asking again, or 0 if that time has come.
    """
    clock = _find_driver(kv).wall_clock
    return min(max(time - clock.now_s(), 0), clock.max_sleep_s)


def default_lock_value(kv: AsyncClient) -> str:
    """Describe a client for people who want to know who holds a lock.

    Args:
        kv: The client.

    Returns:
        Its host name and process id, such as "web-1 (pid 42)". The format may change.
    """
    return _find_driver(kv).describe_holder()


def txn_lease(
    kv: AsyncClient, ttl: float, *, on_lost: Callable[[AsyncLease], object] | None = None
) -> TxnLease:
    """Create a lease that the caller grants and revokes within its own transactions.

    Args:
        kv: The client.
        ttl: The time to live, in seconds. The cluster raises it to at least 2.
        on_lost: Called once with the lease, in the event loop, if the lease is lost.

    Returns:
        A lease that has not been granted yet.

    Raises:
        Invalid: `ttl` is out of range.
    """
    return TxnLease(kv, _find_driver(kv), ttl, on_lost)


def _find_driver(kv: object) -> LoopDriver:
    if not isinstance(kv, AsyncClient):
        raise TypeError(
            f"`kv` must be an AsyncClient, not {type(kv).__name__}; for a Client, pass "
            "`background_runner(kv).kv`"
        )
    return kv._driver
