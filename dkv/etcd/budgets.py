"""What each user may take of the etcd port.

Every user has one `Budget`, and all unauthenticated connections share one. At an open port, the
callers without a name count as one user. A budget covers:

    resource               at the limit
    event-loop time        the user's work waits (scheduler.py)
    requests at the node   the user's requests wait; renewals have a window of their own
    memory                 the user's stalled or largest calls and connections are evicted
    connections            the user with the most connections loses one (connection.py)
    watches                a new watch is refused (feed.py)

Each connection and each call has an `Account`, to which it charges memory before keeping it. A
response of the node has no known size in advance, so a slot in a window stands for it until it has
arrived. When the whole port is short of memory, the user who holds most gives way.

Nothing here depends on a library for HTTP, protobuf or TLS.
"""

import asyncio
import gc
from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from enum import IntEnum, auto
from time import monotonic
from typing import NamedTuple

from dkv import limits
from dkv.etcd.errors import too_many_requests
from dkv.etcd.scheduler import RunQueue
from dkv.host.heap import trim_heap

_CONTAINER_BYTES = 200  # about the size of a small dict, list or tuple
_LOGIN_BYTES = 128 * limits.KIB  # a connection that only logs in stays below this
_RESPONSE_BYTES = 2 * limits.MAX_LIST_BYTES  # a page of the node, as received and as decoded
_GARBAGE_BYTES = 128 * limits.MIB
_TRIM_BYTES = 32 * limits.MIB
_SPARE_FRACTION = 1 / 32  # eviction frees this much more than it must, because it has to sort


class BudgetLimits(NamedTuple):
    """dkv/limits.py explains them."""

    port_bytes: int = limits.ETCD_MAX_PORT_BYTES
    user_bytes: int = limits.ETCD_MAX_USER_BYTES
    unauthenticated_bytes: int = limits.ETCD_MAX_UNAUTHENTICATED_BYTES
    stall_s: float = limits.ETCD_STALL_S


class Work(IntEnum):
    """The kinds of requests to the node. Each has its own window, so none waits for another."""

    READ = auto()
    READING_WRITE = auto()  # a transaction that also returns values
    WRITE = auto()
    RENEWAL = auto()
    CATCH_UP = auto()  # all reads for one batch of a watch that is behind


_WINDOW_SIZES = {
    Work.READ: limits.ETCD_MAX_USER_READS,
    Work.READING_WRITE: limits.ETCD_MAX_USER_READS // 2,
    Work.WRITE: limits.SEQUENCE_WINDOW,
    Work.RENEWAL: limits.ETCD_MAX_USER_RENEWALS,
    Work.CATCH_UP: limits.ETCD_MAX_USER_CATCH_UPS,
}


class Budgets:
    """The budgets of one port: `node.part(Budgets)`. `clean_up_forever` must run."""

    def __init__(self, _node: object = None) -> None:
        self.limits = BudgetLimits()
        self.held_bytes = 0
        self.dropped_bytes = 0  # evicted or released in bulk since the last garbage collection
        self.in_flight = Counter[Work]()
        self.stalled: dict[Account, Callable[[], bool] | None] = {}  # see `begin_stall`
        self.unauthenticated = Budget(self, None)
        self._users: dict[str, Budget] = {}

    def of(self, user: str) -> "Budget":
        """Return a user's budget. "" stands for the callers without a name at an open port."""
        if user not in self._users:
            self._users[user] = Budget(self, user)
        return self._users[user]

    def reclaim(self) -> None:
        """Bring the port below its memory limit, at the cost of the users who hold most."""
        for budget in sorted(self._users.values(), key=lambda each: -each.held_bytes):
            excess = self.held_bytes - self.limits.port_bytes
            if excess <= 0:
                break
            budget.shrink_to(budget.held_bytes - excess)

    def evict_stalled(self, now_s: float) -> None:
        """Evict the accounts whose client has not read for too long. `now_s` is monotonic."""
        for account, is_excused in list(self.stalled.items()):
            if account.waited_s(now_s) > self.limits.stall_s and not (is_excused and is_excused()):
                account.evict(f"the client has read no response for {self.limits.stall_s:g} s")

    async def clean_up_forever(self) -> None:
        """Evict stalled accounts, and free what a large number of ended calls has left behind."""
        next_collection_s = 0.0
        while True:
            held_before = self.held_bytes
            await asyncio.sleep(1)
            self.dropped_bytes += max(held_before - self.held_bytes, 0)
            # Cancelled tasks leave reference cycles. Python collects those by the number of new
            # objects, so a few large responses could fill the budget again before it does.
            if self.dropped_bytes > _GARBAGE_BYTES and monotonic() > next_collection_s:
                self.dropped_bytes = 0
                start_s = monotonic()
                gc.collect()
                # It stops all users, so it may take only a tenth of the time.
                next_collection_s = start_s + 10 * (monotonic() - start_s)
            # Python's small objects are not on the heap, so they cannot reuse what large ones free.
            if max(held_before, self.held_bytes) > _TRIM_BYTES:
                trim_heap()
            self.evict_stalled(monotonic())


class Budget:
    """What one user holds.

    Attributes:
        user: None for the budget of unauthenticated connections.
        held_bytes: The sum of its accounts.
        queued_event_bytes: The part of `held_bytes` that is watch events.
        abandoned_bytes: Requests whose calls have ended, and that the node may not have read yet.
        watches: The weight of its watches.
    """

    def __init__(self, port: Budgets, user: str | None) -> None:
        self.port = port
        self.user = user
        self.is_authenticated = user is not None
        self.run_queue = RunQueue(prefers_new_sources=not self.is_authenticated)
        self.windows = {work: Window(work, self) for work in Work}
        self.accounts: dict[Account, None] = {}  # the oldest first
        self.held_bytes = 0
        self.queued_event_bytes = 0
        self.abandoned_bytes = 0
        self.watches = 0

    def shrink_to(self, size: int) -> None:
        """Evict accounts until the others hold at most `size` bytes."""
        now_s = monotonic()

        def expendability(account: Account) -> tuple[bool, float]:
            if not self.is_authenticated:
                # The oldest go first, or many tiny connections could displace every login.
                return account.held_bytes > _LOGIN_BYTES, 0
            waited_s = account.waited_s(now_s)
            is_protected = account.is_urgent and waited_s < 1
            return not is_protected, account.held_bytes * (1 + 10 * waited_s) / (1 + account.calls)

        who = f"user {self.user}" if self.user else "clients without a user"
        for account in sorted(self.accounts, key=expendability, reverse=True):
            if self.held_bytes <= size * (1 - _SPARE_FRACTION):
                break
            if account.held_bytes:
                account.evict(f"the requests and responses of {who} take too much memory")


class Account:
    """The memory of one connection or call, and the `scheduler.Owner` of its tasks.

    Args:
        budget: Where it is charged, until `move_to`.
        on_evict: Gets the reason, and must end the connection or call.

    Attributes:
        calls: For a connection, how many running calls its eviction would end.
        response_bytes: The part of `held_bytes` that was collected for the next response.
        waiting_since_s: Since when it waits for its client, in monotonic time; 0 if it does not.
    """

    __slots__ = (
        "_on_evict",
        "budget",
        "calls",
        "held_bytes",
        "is_closed",
        "is_urgent",
        "response_bytes",
        "run_queue",
        "waiting_since_s",
    )

    def __init__(self, budget: Budget, on_evict: Callable[[str], None] | None = None) -> None:
        self.budget = budget
        self.run_queue = budget.run_queue
        self.held_bytes = 0
        self.calls = 0
        self.response_bytes = 0
        self.waiting_since_s = 0.0
        self.is_urgent = False
        self.is_closed = False
        self._on_evict = on_evict
        budget.accounts[self] = None

    def charge(self, size: int) -> None:
        """Count `size` more bytes, or fewer if negative. This may evict any account, also this."""
        if self.is_closed:
            return
        budget = self.budget
        port = budget.port
        self.held_bytes += size
        budget.held_bytes += size
        if not budget.is_authenticated:  # outside the port's total, so that it evicts no user
            if size > 0 and budget.held_bytes > port.limits.unauthenticated_bytes:
                budget.shrink_to(port.limits.unauthenticated_bytes)
            return
        port.held_bytes += size
        if size > 0:
            if budget.held_bytes > port.limits.user_bytes:
                budget.shrink_to(port.limits.user_bytes)
            if port.held_bytes > port.limits.port_bytes:
                port.reclaim()

    def resize_response(self, size: int) -> None:
        """Set the bytes that are held for the next response."""
        change = size - self.response_bytes
        self.response_bytes = size
        self.charge(change)

    def move_to(self, budget: Budget) -> None:
        """Charge another budget with all that it holds, now and later."""
        if budget is self.budget or self.is_closed:
            return
        size = self.held_bytes
        self.charge(-size)
        del self.budget.accounts[self]
        self.budget = budget
        self.run_queue = budget.run_queue
        budget.accounts[self] = None
        self.charge(size)

    def begin_stall(self, is_excused: Callable[[], bool] | None = None) -> None:
        """Start or restart the time within which the client must read.

        Args:
            is_excused: Tells after that time whether the delay is not the client's fault.
        """
        if not self.is_closed:
            self.waiting_since_s = monotonic()
            self.budget.port.stalled[self] = is_excused

    def end_stall(self) -> None:
        self.waiting_since_s = 0
        self.budget.port.stalled.pop(self, None)

    def waited_s(self, now_s: float) -> float:
        return now_s - self.waiting_since_s if self.waiting_since_s else 0

    def evict(self, reason: str) -> None:
        on_evict = self._on_evict
        self.budget.port.dropped_bytes += self.held_bytes
        self.close()
        # Its tasks must free their memory before the tasks in the queue allocate more.
        self.is_urgent = True
        if on_evict is not None:
            on_evict(reason)

    def close(self) -> None:
        """Release all that it holds, and ignore later charges."""
        if not self.is_closed:
            self.charge(-self.held_bytes)
            self.end_stall()
            self.is_closed = True
            self._on_evict = None
            del self.budget.accounts[self]


class Window:
    """Limits one user's requests of one kind that are in flight at the node.

    A sixteenth of the window is always available. The rest is available only to authenticated
    users, while all of them together have less than two full windows in flight, and while the user
    and the port have memory for the responses.
    """

    def __init__(self, work: Work, budget: Budget) -> None:
        self._work = work
        self._budget = budget
        self._port_in_flight = budget.port.in_flight
        self._guaranteed = max(_WINDOW_SIZES[work] // 16, 1)
        self._size = _WINDOW_SIZES[work] if budget.is_authenticated else self._guaranteed
        self._in_flight = 0
        self._follow_ups: deque[asyncio.Future[None]] = deque()
        self._others: deque[asyncio.Future[None]] = deque()

    async def acquire(self, timeout_s: float | None = None, is_follow_up: bool = False) -> None:
        """Wait for a slot, which the caller must `release`.

        Args:
            timeout_s: How long to wait; None means for ever.
            is_follow_up: The call has had a response before, such as its first page. It goes
                first, so that few calls hold a partial result at any time.

        Raises:
            EtcdError: The timeout has passed.
        """
        if not (self._follow_ups or self._others) and self._take():
            return
        waiters = self._follow_ups if is_follow_up else self._others
        granted = asyncio.get_running_loop().create_future()
        waiters.append(granted)
        try:
            async with asyncio.timeout(timeout_s):
                await granted
        except (TimeoutError, asyncio.CancelledError) as error:
            if granted.cancelled():
                with suppress(ValueError):
                    waiters.remove(granted)
            else:
                self.release()
            if isinstance(error, TimeoutError):
                raise too_many_requests() from None
            raise

    def release(self) -> None:
        self._in_flight -= 1
        self._port_in_flight[self._work] -= 1
        while waiters := self._follow_ups or self._others:
            if waiters[0].cancelled():
                waiters.popleft()
            elif self._take():
                waiters.popleft().set_result(None)
            else:
                break

    async def __aenter__(self) -> None:
        await self.acquire()

    async def __aexit__(self, *_exception: object) -> None:
        self.release()

    def _take(self) -> bool:
        if self._in_flight >= self._guaranteed and not self._has_spare_slot():
            return False
        self._in_flight += 1
        self._port_in_flight[self._work] += 1
        return True

    def _has_spare_slot(self) -> bool:
        if self._in_flight >= self._size or self._port_in_flight[self._work] >= 2 * self._size:
            return False
        if self._work not in (Work.READ, Work.READING_WRITE):
            return True
        port = self._budget.port
        port_reads = port.in_flight[Work.READ] + port.in_flight[Work.READING_WRITE]
        return (
            self._budget.held_bytes + self._in_flight * _RESPONSE_BYTES < port.limits.user_bytes
            and port.held_bytes + port_reads * _RESPONSE_BYTES < port.limits.port_bytes
        )


def size_in_memory(value: object) -> int:
    """Estimate the bytes of a decoded message, which can be 100 times those on the wire."""
    if isinstance(value, (bytes, str)):
        return len(value)
    if isinstance(value, dict):
        return _CONTAINER_BYTES + sum(map(size_in_memory, value.values()))
    if isinstance(value, (list, tuple)):
        return _CONTAINER_BYTES + sum(map(size_in_memory, value))
    return 8
