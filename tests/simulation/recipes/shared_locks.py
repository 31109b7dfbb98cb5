"""The workloads for `AsyncSemaphore` and `AsyncReadWriteLock`."""

import asyncio
from abc import abstractmethod
from contextlib import suppress
from typing import NamedTuple

from dkv._errors import LeaseLost, LockTimeout
from dkv.client import AsyncBaseLock, AsyncPermit
from dkv.recipes import AsyncReadWriteLock, AsyncSemaphore
from tests.simulation.recipes.workload import OUTAGE_ERRORS, Workload
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World

_LIMIT = 2


class _Contender(NamedTuple):
    client: ClientProcess
    lock: AsyncBaseLock
    is_writer: bool = False


class _SharedLockWorkload(Workload):
    """Clients take turns to hold a lock, and write under its protection."""

    client_count = 4
    waiters_prefix: str

    def __init__(self, world: World, ttl: float) -> None:
        super().__init__(world, ttl)
        self._in_block: dict[AsyncPermit, _Contender] = {}
        self._served: set[ClientProcess] = set()

    @abstractmethod
    def _create_contender(self, client: ClientProcess, timeout: float | None = None) -> _Contender:
        """Return a contender that has not acquired its lock yet."""

    @abstractmethod
    def _create_blockers(self) -> list[_Contender]:
        """Return contenders of the operator that together leave no room for another."""

    @abstractmethod
    def _are_compatible(self, holders: list[_Contender]) -> bool:
        """Return whether these contenders may hold their locks at the same time."""

    async def use(self, client: ClientProcess) -> None:
        contender = self._create_contender(client, self.rng.choice((None, None, None, None, 0.3)))
        try:
            # A lock that has reached the cluster once must wait through any outage.
            await contender.lock.locked()
        except OUTAGE_ERRORS:
            return
        with suppress(LockTimeout):
            await self._hold(contender, self.rng.uniform(0.2, 1.0))

    async def use_briefly(self, client: ClientProcess) -> None:
        for blocker in self._create_blockers():
            self.spawn(self.operator, self._hold(blocker, 0.2))
        self.spawn(self.operator, self._arrive_late())
        await asyncio.sleep(0.05)
        await self._hold(self._create_contender(client), 0.3)

    async def _arrive_late(self) -> None:
        await asyncio.sleep(0.1)
        await self._hold(self._create_contender(self.operator), 0)

    async def _hold(self, contender: _Contender, seconds: float) -> None:
        arrival_revision = self.revision
        token = 0
        try:
            async with contender.lock as permit:
                token = permit.token
                self._check_fairness(arrival_revision, token)
                await self._work(contender, permit, seconds)
                was_held = self.is_held(token)
        except LeaseLost:
            assert token, "a waiter gave up"
        else:
            assert was_held, f"holder {token} left its block normally, without its permit"
            self._served.add(contender.client)

    async def _work(self, contender: _Contender, permit: AsyncPermit, seconds: float) -> None:
        token = permit.token
        self._in_block[permit] = contender
        try:
            self.check_safety()
            await asyncio.sleep(seconds)
            # Stay during an outage, so that it outlasts the permit.
            while permit.remaining and not self.world.is_serving():
                await asyncio.sleep(0.1)
            await self.write_fenced(contender.client, permit.held, token)
            if not permit.remaining:
                await asyncio.sleep(1.1)
                assert permit.lost.is_set(), f"holder {token} was not told of its loss"
        finally:
            del self._in_block[permit]

    def _holders(self) -> list[_Contender]:
        """Return the contenders that assume that they hold their locks, even if paused."""
        return [contender for permit, contender in self._in_block.items() if permit.remaining]

    def active_clients(self) -> list[ClientProcess]:
        return [holder.client for holder in self._holders()]

    def check_safety(self) -> None:
        tokens = [permit.token for permit in self._in_block if permit.remaining]
        assert self._are_compatible(self._holders()), f"conflict: {tokens}"

    def _check_fairness(self, arrival_revision: int, token: int) -> None:
        for waiter in self.stored(self.waiters_prefix, token):
            assert waiter.create_revision > arrival_revision, (
                f"holder {token} overtook {waiter.key!r}"
            )

    def check_liveness(self) -> None:
        self._served.clear()
        self.expect(lambda: len(self._holders()) > 1, "holders share the lock")
        self.expect(lambda: self._served.issuperset(self.clients), "every client has had its turn")
        self.expect(lambda: self.history(self.waiters_prefix), "a client has had to wait")


class SemaphoreWorkload(_SharedLockWorkload):
    waiters_prefix = "exports/.semaphore/waiters/"

    def _create_contender(self, client: ClientProcess, timeout: float | None = None) -> _Contender:
        semaphore = AsyncSemaphore(client.kv, "exports", _LIMIT, ttl=self.ttl, timeout=timeout)
        return _Contender(client, semaphore)

    def _create_blockers(self) -> list[_Contender]:
        return [self._create_contender(self.operator) for _ in range(_LIMIT)]

    def _are_compatible(self, holders: list[_Contender]) -> bool:
        return len(holders) <= _LIMIT


class ReadWriteLockWorkload(_SharedLockWorkload):
    waiters_prefix = "index/.rwlock/waiters/"

    def _create_contender(self, client: ClientProcess, timeout: float | None = None) -> _Contender:
        lock = AsyncReadWriteLock(client.kv, "index", ttl=self.ttl, timeout=timeout)
        is_writer = self.rng.random() < 0.4
        return _Contender(client, lock.write() if is_writer else lock.read(), is_writer)

    def _create_blockers(self) -> list[_Contender]:
        lock = AsyncReadWriteLock(self.operator.kv, "index", ttl=self.ttl)
        return [_Contender(self.operator, lock.write(), is_writer=True)]

    def _are_compatible(self, holders: list[_Contender]) -> bool:
        return len(holders) == 1 or not any(holder.is_writer for holder in holders)
