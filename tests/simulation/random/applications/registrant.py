"""Keeps some keys under a lease for a while, as a service does with its address."""

import asyncio
from contextlib import suppress

from dkv.client import Do
from dkv.errors import Code, LeaseLost, Rejected
from tests.simulation.random.applications.application import Application

_KEYS = [b"app/service/%d" % number for number in range(12)]


class Registrant(Application):
    async def work(self) -> bool:
        dice = self.dice
        lost = []
        with suppress(LeaseLost):
            async with self.kv.lease(dice.choice((2, 3)), on_lost=lost.append) as lease:
                await self._register(lease.id)
                end = self.kv._clock() + dice.uniform(1, 12)
                while lease.remaining and self.kv._clock() < end and not self.is_calm:
                    await asyncio.sleep(0.3)
                if lease.remaining:
                    return True
                await asyncio.sleep(1.1)
                await asyncio.sleep(0.01)  # after a pause, its timer and ours fire in one iteration
                assert (lost, lease.remaining) == ([lease], 0), "a lost lease must say so once"
                self.counts["leases_lost"] += 1
        return False

    async def _register(self, lease: int) -> None:
        keys = self.dice.sample(_KEYS, self.dice.choice((1, 3, 12)))
        try:
            await self.kv.txn(then=[Do.put(key, self.unique(), lease=lease) for key in keys])
        except Rejected as error:
            if error.code is not Code.NO_SUCH_LEASE:
                raise
        if self.dice.random() < 0.3:
            await self.kv.put(keys[0], self.unique())  # this key now outlives the lease
