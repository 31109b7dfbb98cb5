"""Resource limits of the etcd port.

Each connection and each call has a `ResourceAccount`, to which it charges the memory that it keeps.
All users share one `MemoryPool` of --etcd-memory-max bytes (memory.py). Unauthenticated connections
and calls have a separate pool, so they cannot take memory from users.

Every user also has a `Budget`, and all unauthenticated connections share another. If the port does
not require authentication, its anonymous callers count as one user. A budget covers:

    resource               at the limit
    event-loop time        the user's tasks wait (scheduler.py)
    requests to the node   the user's requests wait
    connections            the user with the most connections loses one (transport/connection.py)
    watches                new watches are rejected (handlers/watch_feed.py)
    lease renewals         streams read fewer requests ahead (handlers/leases.py)
"""

import asyncio
import gc
from collections.abc import Callable
from enum import IntEnum, auto
from time import monotonic

from dkv._host.heap import trim_heap
from dkv._limits import KIB, MIB, SEQUENCE_WINDOW
from dkv_services.etcd.limits import (
    ETCD_DEFAULT_MEMORY_BYTES,
    ETCD_MAX_UNAUTHENTICATED_BYTES,
    ETCD_MAX_USER_CATCH_UPS,
    ETCD_MAX_USER_READS,
    ETCD_MAX_USER_RENEWALS,
)
from dkv_services.etcd.memory import MemoryAccount, MemoryPool, UnauthenticatedPool
from dkv_services.etcd.node_view import NodeView
from dkv_services.etcd.scheduler import RunQueue

# Every call is charged a flat size, which includes a request and a response of up to this size.
FLAT_MESSAGE_BYTES = 3 * KIB
_GC_THRESHOLD_BYTES = 128 * MIB
_TRIM_THRESHOLD_BYTES = 32 * MIB


class RequestKind(IntEnum):
    """The kinds of requests to the node. Each has its own limiter, so none blocks another."""

    READ = auto()
    READ_WRITE = auto()  # A transaction that also returns values.
    WRITE = auto()
    RENEWAL = auto()  # A lease renewal.
    CATCH_UP = auto()  # All reads for one batch of history of a lagging watch.


_MAX_IN_FLIGHT = {
    RequestKind.READ: ETCD_MAX_USER_READS,
    RequestKind.READ_WRITE: ETCD_MAX_USER_READS // 2,
    RequestKind.WRITE: SEQUENCE_WINDOW,  # As many as one dkv client may have in flight.
    RequestKind.RENEWAL: ETCD_MAX_USER_RENEWALS,
    RequestKind.CATCH_UP: ETCD_MAX_USER_CATCH_UPS,
}


class Budgets:
    """All budgets of the port. `clean_up_forever` must run as a background task.

    Args:
        node: Has the port's settings. None selects the default memory limit.

    Attributes:
        memory: The pool of all users.
        unauthenticated: The budget of unauthenticated connections.
    """

    def __init__(self, node: NodeView | None = None) -> None:
        self.memory = MemoryPool(node.settings.memory_bytes if node else ETCD_DEFAULT_MEMORY_BYTES)
        unauthenticated_memory = UnauthenticatedPool(ETCD_MAX_UNAUTHENTICATED_BYTES)
        self.unauthenticated = Budget(unauthenticated_memory, None)
        self._users: dict[str, Budget] = {}

    def for_user(self, user: str) -> Budget:
        """Return a user's budget. The empty name stands for all anonymous callers."""
        if user not in self._users:
            self._users[user] = Budget(self.memory, user)
        return self._users[user]

    async def clean_up_forever(self) -> None:
        """Free the garbage that finished calls leave behind."""
        memory = self.memory
        pools = (memory, self.unauthenticated.memory)
        dropped_bytes = 0
        next_collection_s = 0.0
        while True:
            previous_bytes = memory.used_bytes
            await asyncio.sleep(1)
            dropped_bytes += max(previous_bytes - memory.used_bytes, 0)
            for pool in pools:
                dropped_bytes += pool.evicted_bytes
                pool.evicted_bytes = 0
            # Cancelled tasks leave reference cycles, which keep their responses in memory although
            # no account counts them any more. Python triggers collections by object count, not by
            # size, so a lot of such memory could pile up. Force a collection instead.
            if dropped_bytes > _GC_THRESHOLD_BYTES and monotonic() > next_collection_s:
                dropped_bytes = 0
                start_s = monotonic()
                gc.collect()
                # A collection pauses all users, so limit collections to a tenth of the time.
                next_collection_s = start_s + 10 * (monotonic() - start_s)
            # Python allocates small objects outside the malloc heap, so they cannot reuse the
            # memory that large objects have freed. Return that memory to the operating system.
            if max(previous_bytes, memory.used_bytes) > _TRIM_THRESHOLD_BYTES:
                trim_heap()


class Budget:
    """The resources that one user consumes.

    Attributes:
        memory: The pool that the user's accounts charge.
        user: The user's name, or None for the budget of unauthenticated connections.
        limiters: Limit the user's requests that are in flight at the node.
        watches: The number of watches, weighted by key length (`watch_feed.watch_weight`).
        running_renewals: The number of unfinished tasks that renew the user's leases.
    """

    def __init__(self, memory: MemoryPool, user: str | None) -> None:
        self.memory = memory
        self.user = user
        self.is_authenticated = user is not None
        # The user's tasks wait here for event-loop time, and so do connections with unparsed input,
        # which the queue calls sources. All unauthenticated connections share one queue. It prefers
        # new connections, so that a client can log in while others flood the port.
        self.run_queue = RunQueue(prefers_new_sources=not self.is_authenticated)
        self.limiters = {
            kind: asyncio.Semaphore(size if self.is_authenticated else max(size // 16, 1))
            for kind, size in _MAX_IN_FLIGHT.items()
        }
        self.watches = 0
        self.running_renewals = 0


class ResourceAccount(MemoryAccount):
    """The memory of one connection or call, and the queue in which its tasks are scheduled.

    Args:
        budget: The budget to charge, until `move_to` is called.
        on_evict: Called with the reason for an eviction. Must close the connection or call.
        client: The account of the call's connection.
    """

    __slots__ = ("budget", "run_queue")

    def __init__(
        self, budget: Budget, on_evict: Callable[[str], None] | None = None, client: object = None
    ) -> None:
        super().__init__(budget.memory, on_evict, client)
        self.budget = budget
        self.run_queue = budget.run_queue

    def move_to(self, budget: Budget, pool: MemoryPool | None = None) -> None:
        """Transfer the account to another budget, and its memory to `pool` or the budget's."""
        if not self.is_closed:
            self.budget = budget
            self.run_queue = budget.run_queue
            self.move_to_pool(pool or budget.memory)
