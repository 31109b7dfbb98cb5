"""`AsyncLease`: a lease that is renewed until it is revoked or lost.

The holder must give up before the cluster lets the lease expire. The cluster counts the TTL from
the moment at which the leader took a renewal. So the holder counts from the moment at which it sent
the last confirmed one, and trusts only 90 % of the TTL, because clocks run at different speeds.
"""

import asyncio
import os
from collections.abc import Callable, Generator
from contextlib import suppress
from typing import Any, Self

from dkv.client import calls
from dkv.client.loop_client import LoopClient
from dkv.client.txn import Do, Outcome, draw_lease
from dkv.client.watch import RETRY_S
from dkv.errors import Code, LeaseLost, RequestError

_TRUSTED = 0.9
_RENEWALS = 3  # per TTL
_REVOKE_LOST_S = 0.5  # a lost lease expires soon anyway, and probably no node answers
_SLEEP_S_MAX = 1.0  # the loop's timers stand still while the machine is suspended

HeldLeases = dict["AsyncLease", None]  # those that a client renews, and loses when it is closed


class AsyncLease:
    """Made by `AsyncClient.lease`; see `Lease`. It is granted when it is awaited, or entered by
    `async with`. It is lost if the event loop is blocked for most of its TTL, or ends."""

    def __init__(
        self,
        kv: LoopClient,
        held: HeldLeases,
        ttl: float,
        on_lost: Callable[["AsyncLease"], object] | None,
        lease: int = 0,
    ) -> None:
        calls.ttl_ms(ttl)
        calls.check_on_lost(on_lost)
        self.id = lease or draw_lease(kv._rng)
        self.ttl = ttl
        self.lost = asyncio.Event()
        self._kv = kv
        self._held = held
        self._on_lost = on_lost
        self._exists = bool(lease)
        self._is_own = not lease
        self._process = os.getpid()
        self._sent = 0.0  # when the last confirmed renewal was sent
        self._tasks: list[asyncio.Task[None]] = []  # while it is held
        self._why_not = "it was not granted yet: await it"
        self._key = b""  # a lock's: it is deleted at the end, even if a put has taken its lease
        self._ending: list[asyncio.Future[Any]] = []  # the calls that end it

    @property
    def left(self) -> float:
        """Seconds for which the lease certainly does not expire; 0 if it is not held."""
        if not self._tasks or self._process != os.getpid():
            return 0.0
        return max(self._sent + _TRUSTED * self.ttl - self._kv._clock(), 0.0)

    def check(self) -> None:
        """Raise `LeaseLost` unless the lease is held."""
        if not self.left:
            why = self._why_not if self._process == os.getpid() else "it is the parent process's"
            raise LeaseLost(f"lease {self.id:x} is not held: {why}")

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        if not self._exists:
            try:
                await self._grant()
            except asyncio.CancelledError:
                self._end()
                self.id = draw_lease(self._kv._rng)  # an id is never used again
                raise
        elif not self._tasks and not self.lost.is_set():
            await self._keep(float("-inf"))
        self.check()
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self.revoke()

    async def revoke(self) -> None:
        """End the lease and delete its keys. If no node answers, it expires after its TTL. The
        client goes on with this if the caller is cancelled."""
        self._end()
        await self._ended()

    async def _undo(self) -> None:
        """Revoke the lease if this object has granted it; else only stop the renewals."""
        if self._is_own:
            await self.revoke()
        else:
            self._stop("it was given up")

    def _end(self) -> None:
        """Stop the renewals, and have the client revoke the lease, unless it is doing so."""
        if self._process != os.getpid():
            return
        self._stop("it was revoked")
        if not self._under_way():
            with suppress(RequestError):
                self._ending = [self._kv._clean_up(calls.revoke(self.id))]
                if self._key:
                    self._ending.append(self._kv._clean_up(calls.delete(self._key, None)))

    def _under_way(self) -> list[asyncio.Future[Any]]:
        loop = asyncio.get_running_loop()
        begun = self._kv._clean_ups
        return [each for each in self._ending if each in begun and each.get_loop() is loop]

    async def _ended(self, timeout: float | None = None) -> None:
        """Wait for what `_end` has begun."""
        if ending := self._under_way():
            await asyncio.wait(ending, timeout=_REVOKE_LOST_S if self.lost.is_set() else timeout)

    async def _grant(self, *then: Do) -> Outcome:
        """Grant the lease in one transaction with other operations, and begin to renew it."""
        sent = self._kv._clock()
        outcome = await self._kv.txn(then=[Do.grant(self.id, self.ttl), *then])
        self.ttl = outcome.results[0]
        self._exists = True
        await self._keep(sent)
        return outcome

    async def _keep(self, sent: float) -> None:
        """Begin to renew. If the grant took long, renew first, so that the holder has time."""
        clock = self._kv._clock
        while clock() - sent > self.ttl / 2:
            sent = clock()
            ttl = await self._kv.renew(self.id)
            if not ttl:
                raise LeaseLost(f"lease {self.id:x} has ended, or never existed")
            self.ttl = ttl
        self._sent = sent
        self._why_not = "it was not renewed in time"
        self._held[self] = None
        self._run_while_held(self._renew())
        self._run_while_held(self._count_down())

    def _run_while_held(self, work: Any) -> None:
        """Start a task. When it ends, for whatever reason, the lease is lost."""
        task = asyncio.create_task(work)
        task.add_done_callback(lambda _task: self._lose(self._why_not))
        self._tasks.append(task)

    async def _renew(self) -> None:
        clock = self._kv._clock
        while True:
            # At multiples of the period, so that the leases of a client share a message.
            period = self.ttl / _RENEWALS
            due = ((self._sent + RETRY_S) // period + 1) * period
            await asyncio.sleep(min(max(due - clock(), RETRY_S), _SLEEP_S_MAX))
            sent = clock()
            if not self.left:
                return
            if sent < due - RETRY_S:
                continue
            try:
                if not await self._kv.renew(self.id):
                    self._lose("it was revoked, or has expired")
                elif self.left:  # once `left` was 0, it stays 0
                    self._sent = sent
            except RequestError as error:
                self._why_not = f"it was not renewed in time ({error})"
                if error.code is Code.DENIED:
                    self._lose(f"its renewal was denied ({error})")

    async def _count_down(self) -> None:
        while left := self.left:
            await asyncio.sleep(min(left + 0.001, _SLEEP_S_MAX))

    def _lose(self, why: str) -> None:
        if self._tasks:
            self._stop(why)
            self.lost.set()
            if self._on_lost is not None:
                asyncio.get_running_loop().call_soon(self._on_lost, self)

    def _stop(self, why: str) -> None:
        tasks = self._tasks
        self._tasks = []
        self._held.pop(self, None)
        for task in tasks:
            self._why_not = why
            task.cancel()
