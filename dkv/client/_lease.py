"""`AsyncLease`: a lease that is renewed until it is revoked or lost.

The holder must consider the lease lost before the cluster expires it. The cluster counts the TTL
from when the leader received a renewal. The holder therefore counts from when it sent the last
acknowledged renewal, and relies on only 90 % of the TTL, to allow for clock drift.
"""

import asyncio
import math
from collections.abc import Callable, Coroutine, Generator, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Literal, Self

from msgspec.structs import replace

from dkv._compat import timers
from dkv._compat.process_identity import current_process
from dkv._errors import Code, LeaseLost, Rejected, RequestError, Uncertain
from dkv.client._async_methods import AsyncMethods
from dkv.client._concurrency.callbacks import INFO, WARNING
from dkv.client._engine import calls
from dkv.client._loop_driver import LoopDriver
from dkv.client._results import Outcome
from dkv.client._tracing import background_work
from dkv.client._txn import Compare, Do, generate_lease_id, transact
from dkv.client._watch import RETRY_DELAY_S

_SAFE_TTL_FRACTION = 0.9
_RENEWALS_PER_TTL = 3
# Do not wait long to revoke a lost lease. It expires soon anyway, and the cluster is probably
# unreachable.
_LOST_REVOKE_TIMEOUT_S = 0.5
# asyncio's timers stop while the machine is suspended, but the lease's TTL keeps running. Sleeping
# in short steps lets the client notice an expired lease soon after the machine resumes.
_MAX_SLEEP_S = 1.0
# A holder checks this often that its event loop runs, which limits the error of a reported stall.
_CHECKS_PER_TTL = 10
_INHERITED = "after a fork, it belongs to the parent process"


class AsyncLossEvent(asyncio.Event):
    """Signals the loss of a lease. It is always set in a forked child, which inherits no lease."""

    def __init__(self) -> None:
        super().__init__()
        self._owner_process = current_process()

    def is_set(self) -> bool:
        """Return whether the event is set, or was created before a fork."""
        return super().is_set() or self._owner_process != current_process()

    def __bool__(self) -> bool:
        """Let `if permit.lost:` mean what it says."""
        return self.is_set()

    async def wait(self) -> Literal[True]:
        """Wait until `is_set` is true."""
        return self.is_set() or await super().wait()


class _StallMeter:
    """Measures for how long the event loop could not run, by how late its sleeps end."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._due_at = math.inf
        self._earlier_s = 0.0

    @property
    def total_s(self) -> float:
        """The sum of all stalls, including the one that the caller may be causing."""
        return self._earlier_s + max(self._clock() - self._due_at, 0.0)

    def begin_sleep(self, seconds: float) -> None:
        """Note that the previous sleep has ended, and when the next one should."""
        self._earlier_s = self.total_s
        self._due_at = self._clock() + seconds


class AsyncLease:
    """The asynchronous version of `Lease`, returned by `AsyncClient.lease`.

    The lease is granted when it is awaited or entered with `async with`. It is lost if the event
    loop stops, or is blocked for most of the TTL.

    Attributes:
        id: The lease id.
        ttl: The time to live, in seconds.
        lost: An `asyncio.Event` that is set when the lease is lost.
    """

    def __init__(
        self,
        kv: AsyncMethods,
        driver: LoopDriver,
        ttl: float,
        on_lost: Callable[[AsyncLease], object] | None,
        lease: int = 0,
        timeout: float | None = None,
    ) -> None:
        calls.ttl_ms(ttl)  # Raises if the TTL is invalid.
        calls.check_on_lost(on_lost)
        self.id = lease or generate_lease_id(driver.rng)
        self.ttl = ttl
        self.lost: asyncio.Event = AsyncLossEvent()
        self._kv = kv
        self._driver = driver
        self._on_lost = on_lost
        self._grant_timeout = timeout
        # A nonzero `lease` is the id of an existing lease, which is renewed instead of granted.
        self._exists = bool(lease)
        self._is_owner = not lease
        self._owner_process = current_process()
        # When the last acknowledged renewal was sent.
        self._renewed_at = 0.0
        self._stalls = _StallMeter(driver.clock)
        self._stalls_before_renewal_s = 0.0
        # The background tasks. The list is empty unless the lease is held.
        self._tasks: list[asyncio.Task[None]] = []
        # The timers that start further tasks.
        self._timers: list[timers.Timer] = []
        self._not_held_reason = "it has not been granted yet; use `await` or `async with`"
        # What the log should name as lost with the lease, such as its lock.
        self._purpose = ""
        # The barrier after the last unanswered grant, or 0 if there was none.
        self._barrier = 0
        # The calls that `_start_revoke` has started.
        self._cleanups: list[asyncio.Future[Any]] = []

    @property
    def _is_inherited(self) -> bool:
        """Whether this process is a forked child of the holder, and so does not hold the lease."""
        return self._owner_process != current_process()

    @property
    def remaining(self) -> float:
        """Seconds for which the lease is guaranteed not to expire, or 0 if it is not held."""
        if not self._tasks or self._is_inherited:
            return 0.0
        return max(self._safe_until - self._driver.clock(), 0.0)

    @property
    def _safe_until(self) -> float:
        return self._renewed_at + _SAFE_TTL_FRACTION * self.ttl

    def check(self) -> None:
        """Check that the lease is held, without contacting the cluster.

        Raises:
            LeaseLost: The lease is not held.
        """
        if not self.remaining:
            reason = _INHERITED if self._is_inherited else self._explain(self._not_held_reason)
            raise LeaseLost(f"lease {self.id:x} is not held: {reason}")

    def _explain(self, symptom: str) -> str:
        """Return why the lease is not held: a stall of this process, or else `symptom`."""
        overdue_s = self._driver.clock() - self._safe_until
        stalled_s = self._stalls.total_s - self._stalls_before_renewal_s
        # Only a stall before the loss can be its cause, and only if it has cost a whole renewal.
        if not self._tasks or overdue_s < 0 or stalled_s - overdue_s < self.ttl / _RENEWALS_PER_TTL:
            return symptom
        stall = f"this process was blocked or paused for at least {stalled_s:.1f}s"
        if overdue_s < RETRY_DELAY_S:  # It was running again, and still got no response.
            return f"{symptom}; the cluster was slow to respond, and {stall}"
        return (
            f"it was not renewed in time, because {stall}; use a longer TTL, or avoid "
            "calls that hold the GIL or block the event loop (see `asyncio.to_thread`)"
        )

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        if self._is_inherited:
            self.check()  # All children would otherwise grant the same id.
        if not self._exists:
            self._cleanups = []  # Those of an earlier attempt concern another id.
            self._barrier = 0
            try:
                await self._grant()
            except asyncio.CancelledError, Uncertain:
                self._start_revoke()
                # A later grant must not reuse the id that is being revoked.
                self.id = generate_lease_id(self._driver.rng)
                self._exists = False
                raise
        elif not self._tasks and not self.lost.is_set():
            await self._start_renewing(float("-inf"))
        self.check()
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self.revoke()

    async def revoke(self) -> None:
        """Revoke the lease and delete its keys.

        The revocation continues if the caller is cancelled. If the cluster is unreachable, nothing
        is raised, and the lease expires after its TTL.
        """
        if self._is_inherited:
            return
        self._driver.claim_loop()
        self._start_revoke()
        await self._wait_for_revoke()

    async def _abandon(self) -> None:
        """Revoke the lease if this object has granted it; else only stop the renewals."""
        if self._is_owner:
            await self.revoke()
        else:
            self._stop("the client stopped renewing it")

    def _start_revoke(self) -> None:
        """Stop renewing and start to revoke the lease, unless a revocation is in flight."""
        if self._is_inherited:
            return
        was_held = bool(self._tasks)
        self._stop("this client has already released or revoked it")
        if not self._pending_cleanups():
            with suppress(RequestError):
                self._send_revocation(was_held)

    def _send_revocation(self, was_held: bool) -> None:
        self._cleanups = [self._start_cleanup(calls.lease_revoke(self.id))]

    def _start_cleanup(self, request: calls.CallSpec[Any]) -> asyncio.Future[Any]:
        return self._driver.start_cleanup(self._after_grant(request))

    def _after_grant[T](self, request: calls.CallSpec[T]) -> calls.CallSpec[T]:
        """Keep a request from overtaking the grant, and from timing out before it can be sent."""
        if wait_s := self._driver.barrier_wait_s(self._barrier):
            return replace(request, barrier=self._barrier, timeout=wait_s + self._driver.timeout)
        return request

    def _pending_cleanups(self) -> list[asyncio.Future[Any]]:
        loop = asyncio.get_running_loop()
        in_flight = self._driver.cleanups
        return [
            future for future in self._cleanups if future in in_flight and future.get_loop() is loop
        ]

    async def _wait_for_revoke(self, timeout: float | None = None) -> None:
        """Wait for the calls that `_start_revoke` has started."""
        if not self._exists and self._driver.barrier_wait_s(self._barrier):
            return  # A caller that has given up on the grant must not wait for unrelated writes.
        if self.lost.is_set():
            timeout = _LOST_REVOKE_TIMEOUT_S
        while futures := self._pending_cleanups():
            await timers.wait(futures, timeout=timeout or self._driver.timeout)
            if not all(future.done() for future in futures):
                return

    async def _grant(self, *then: Do, when: Iterable[Compare] = ()) -> Outcome:
        """Grant the lease in one transaction with other operations, and begin to renew it."""
        operations = [Do.lease_grant(self.id, self.ttl), *then]
        return await self._transact(when, operations, (), lambda outcome: outcome.results[0])

    async def _transact(
        self,
        when: Iterable[Compare],
        then: Iterable[Do],
        otherwise: Iterable[Do],
        find_ttl: Callable[[Outcome], float],
    ) -> Outcome:
        sent_at = self._driver.clock()
        try:
            outcome = await self._kv.txn(when, then, otherwise, timeout=self._grant_timeout)
        except asyncio.CancelledError, Uncertain:
            # A cleanup that overtook the grant would find nothing, and leave its keys for a TTL.
            self._barrier = self._driver.barrier
            raise
        if outcome and (ttl := find_ttl(outcome)):
            self.ttl = ttl
            self._exists = True
            await self._start_renewing(sent_at)
        return outcome

    async def _start_renewing(self, sent_at: float) -> None:
        """Start the background tasks. First renew the lease if over half of its TTL has passed."""
        if self._driver.clock() - sent_at > self.ttl / 2:
            sent_at = await self._renew_until_timely()
        self._renewed_at = sent_at
        self._not_held_reason = "it was not renewed in time"
        self._driver.leases[self] = self._mark_lost
        self._run_while_held(self._renew())
        self._run_later(RETRY_DELAY_S, self._wait_for_expiry)
        self._stalls.begin_sleep(RETRY_DELAY_S)
        self._stalls_before_renewal_s = self._stalls.total_s

    async def _renew_until_timely(self) -> float:
        """Renew until that takes at most half of the TTL. Return the time of the last request."""
        retry_log = self._driver.create_retry_log(f"hold {self._purpose or f'lease {self.id:x}'}")
        while (sent_at := await self._renew_once()) is None:
            retry_log.record_failure(self._slow_renewal_error())
        retry_log.record_success()
        return sent_at

    async def _renew_once(self) -> float | None:
        """Renew, and return the time of the request, or None if it took over half of the TTL."""
        sent_at = self._driver.clock()
        ttl = await self._kv.lease_renew(self.id, timeout=self._grant_timeout)
        if not ttl:
            raise LeaseLost(f"lease {self.id:x} not found; it may have expired or been revoked")
        self.ttl = ttl
        return sent_at if self._driver.clock() - sent_at <= ttl / 2 else None

    def _slow_renewal_error(self) -> Uncertain:
        message = f"a renewal takes over half of the TTL of {self.ttl:g}s; use a longer TTL"
        return Uncertain(Code.TIMEOUT, message)

    def _run_later(self, delay_s: float, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Call `_run_while_held` after a delay, which spares a briefly held lock the task."""
        loop = asyncio.get_running_loop()
        self._timers.append(timers.call_later(loop, delay_s, lambda: self._run_while_held(work())))

    def _run_while_held(self, coroutine: Any) -> None:
        """Run a coroutine in a task. If the task finishes for any reason, the lease is lost."""
        with background_work():
            task = asyncio.create_task(coroutine)
        task.add_done_callback(self._on_task_done)
        self._tasks.append(task)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        # An event loop cancels all tasks when the program exits, which deserves no warning.
        self._mark_lost(self._not_held_reason, INFO if task.cancelled() else WARNING)

    async def _renew(self) -> None:
        clock = self._driver.clock
        while True:
            # Renew when the clock reaches a multiple of the period. A client's leases with the same
            # TTL are then due together, so their renewals can share a message.
            period = self.ttl / _RENEWALS_PER_TTL
            due_at = ((self._renewed_at + RETRY_DELAY_S) // period + 1) * period
            await timers.sleep(min(max(due_at - clock(), RETRY_DELAY_S), _MAX_SLEEP_S))
            sent_at = clock()
            stalled_s = self._stalls.total_s
            if not self.remaining:
                return
            if sent_at < due_at - RETRY_DELAY_S:
                continue
            try:
                if not await self._kv.lease_renew(self.id):
                    self._on_not_found()
                elif self.remaining:
                    # A late acknowledgement must not revive a lease that already counted as lost.
                    self._renewed_at = sent_at
                    self._stalls_before_renewal_s = stalled_s
            except RequestError as error:
                self._not_held_reason = f"it was not renewed in time ({error})"
                if error.code is Code.DENIED:
                    self._mark_lost(f"its renewal was denied ({error})")

    def _on_not_found(self) -> None:
        self._mark_lost("it has expired or been revoked")

    async def _wait_for_expiry(self) -> None:
        while remaining := self.remaining:
            seconds = min(remaining + 0.001, self.ttl / _CHECKS_PER_TTL, _MAX_SLEEP_S)
            self._stalls.begin_sleep(seconds)
            await timers.sleep(seconds)

    def _mark_lost(self, reason: str, log_level: int = WARNING) -> None:
        if self._tasks:
            reason = self._explain(reason)
            self._stop(reason)
            self.lost.set()
            subject = (
                f"{self._purpose} (lease {self.id:x})" if self._purpose else f"lease {self.id:x}"
            )
            self._driver.log(log_level, "lost %s: %s", subject, reason)
            if self._on_lost is not None:
                with background_work(traced=True):
                    asyncio.get_running_loop().call_soon(self._on_lost, self)

    def _expire(self) -> None:
        """Act as if the TTL had passed, as in `MemoryCluster.advance`. Any thread may call it."""
        self._renewed_at = float("-inf")
        if tasks := self._tasks:
            tasks[0].get_loop().call_soon_threadsafe(self._mark_lost, "it has expired")

    def _stop(self, reason: str) -> None:
        tasks = self._tasks
        self._tasks = []
        self._driver.leases.pop(self, None)
        while self._timers:
            self._timers.pop().cancel()
        for task in tasks:
            self._not_held_reason = reason
            task.cancel()


class TxnLease(AsyncLease):
    """A lease that is granted and revoked within its holder's transactions, which saves two writes.

    `dkv.lowlevel.txn_lease` creates it.
    """

    _is_revoking = False

    async def grant(self, when: Iterable[Compare], then: Iterable[Do]) -> Outcome:
        """Run a transaction that grants the lease if its conditions hold, and begin to renew it.

        Args:
            when: The conditions.
            then: The operations that follow the grant. They may attach keys to the lease.

        Returns:
            The outcome. Its first result is that of the grant.

        Raises:
            Rejected: Nothing was applied.
            Uncertain: The transaction may have been applied, but the lease is not held. Call
                `undo`, and then `revoke`. Do the same after a cancellation.
        """
        return await self._grant(*then, when=when)

    async def transact(
        self,
        when: Iterable[Compare],
        then: Iterable[Do],
        otherwise: Iterable[Do] = (),
        find_ttl: Callable[[Outcome], float] = lambda _outcome: 0,
    ) -> Outcome:
        """Run a transaction that attaches keys to the lease, and may grant it, as `take` does.

        Args:
            when: The conditions.
            then: The operations to execute if they hold.
            otherwise: The operations to execute if not.
            find_ttl: Returns the TTL with which `then` has granted the lease, or else 0.

        Returns:
            The outcome.

        Raises:
            Rejected: Nothing was applied.
            Uncertain: As for `grant`.
        """
        return await self._transact(when, then, otherwise, find_ttl)

    async def undo(self, when: Iterable[Compare], then: Iterable[Do]) -> Outcome:
        """Run a transaction that cannot overtake a cancelled or uncertain `grant` or `transact`.

        Args:
            when: The conditions, which should check that the grant was applied.
            then: The operations that undo its writes.

        Returns:
            The outcome.
        """
        return await self._driver.call(self._after_grant(transact(Do.txn(when, then))), None)

    @contextmanager
    def revoking(self) -> Iterator[None]:
        """Enclose a transaction with `Do.lease_revoke`, until its outcome is known.

        Meanwhile, a renewal that finds the lease gone does not report a loss, because that
        transaction may be the cause. The lease is still lost when `remaining` reaches 0.
        """
        self._is_revoking = True
        try:
            yield
        finally:
            self._is_revoking = False

    def start_revoke(self) -> None:
        """Revoke the lease in the background. It expires instead if that fails."""
        self._start_revoke()

    def mark_revoked(self) -> None:
        """Stop renewing the lease, because a transaction has revoked it."""
        self._stop("this client has already revoked it")

    async def _renew_until_timely(self) -> float:
        # Further attempts would keep the transaction's keys alive, for a holder that never starts.
        try:
            sent_at = await self._renew_once()
        except (LeaseLost, Rejected) as error:
            raise Uncertain(
                Code.TIMEOUT, f"a new lease was not renewed in time: {error}"
            ) from error
        if sent_at is None:
            raise self._slow_renewal_error()
        return sent_at

    def _on_not_found(self) -> None:
        if not self._is_revoking:
            super()._on_not_found()
