"""Applications that write far more than they keep, and one that fills the quota."""

import asyncio
from contextlib import suppress

from dkv._errors import Code, Denied, LeaseLost, Unavailable
from dkv._limits import KIB
from dkv.client import Do
from dkv.client._txn import generate_lease_id
from dkv.recipes import AsyncWorkQueue
from tests.support.simulator.randomized.applications.application import Application

_LARGE_VALUE_BYTES = 64 * KIB
_LARGE_JOB_BYTES = 32 * KIB


class _Churner(Application):
    max_pause_s = 1.2

    def generate_writes(self) -> list[Do]:
        raise NotImplementedError

    def new_key(self) -> bytes:
        return self.prefix + self.unique_value()

    async def work(self) -> bool:
        await self.random_sleep(self.max_pause_s)
        if self.is_restricted and self.rng.random() < 0.1:
            with suppress(Denied):
                await self.kv.get(b"k/0")
                raise AssertionError(f"{self.name} has read a key outside its grant")
            self.counts["reads_denied"] += 1
        await self.kv.txn(then=self.generate_writes())
        return True


class KeyChurner(_Churner):
    """Replaces a batch of keys with new ones, so that a single revision has many versions."""

    prefix = b"churn/keys/"

    def generate_writes(self) -> list[Do]:
        deletes = [Do.delete(key) for key in self.model.keys if key.startswith(self.prefix)]
        puts = [Do.put(self.new_key(), b"") for _ in range(self.rng.choice((2, 8, 24)))]
        return deletes[:48] + puts


class LeaseChurner(_Churner):
    """Creates keys under leases that it leaves to expire."""

    prefix = b"churn/leases/"

    def generate_writes(self) -> list[Do]:
        lease = generate_lease_id(self.rng)
        puts = [Do.put(self.new_key(), b"", lease=lease) for _ in range(self.rng.randint(1, 5))]
        return [Do.lease_grant(lease, 2), *puts]


class ValueChurner(_Churner):
    """Overwrites one key with large values."""

    prefix = b"churn/values/"
    max_pause_s = 0.7

    def generate_writes(self) -> list[Do]:
        return [Do.put(self.prefix + b"large", self.unique_value().ljust(_LARGE_VALUE_BYTES))]


class Backlog(Application):
    """Fills a work queue until the quota rejects a job, and then drains it as a worker."""

    prefix = b"app/backlog/"
    _is_draining = False

    async def work(self) -> bool:
        queue = AsyncWorkQueue(self.kv, self.prefix + b"queue", ttl=2, retry_delay=0)
        if not self._is_draining:
            await self._fill(queue)
            self._is_draining = True
            await self.random_sleep(4.0)  # The workers are down.
        while job := await queue.claim(timeout=0):
            self.counts["claims_at_quota"] += self.oracle.space.is_above_quota
            with suppress(LeaseLost):
                async with job:
                    pass
        if await queue.count():
            await asyncio.sleep(0.5)  # The claim of a killed process has yet to expire.
            return False
        self._is_draining = False
        # Other applications need time below the quota.
        for _ in range(30):
            await self.random_sleep(1.0)
        return True

    async def _fill(self, queue: AsyncWorkQueue) -> None:
        while not self.is_finishing:
            # A tiny job frees less than its claim takes.
            is_tiny = self.rng.random() < 0.3
            try:
                await queue.put(self.unique_value().ljust(0 if is_tiny else _LARGE_JOB_BYTES))
            except Unavailable as error:
                if error.code is Code.QUOTA_EXCEEDED:
                    return
                raise
            await asyncio.sleep(0.1)
