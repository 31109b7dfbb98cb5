"""An application that keeps keys under a lease for a while, as in service registration."""

import asyncio
from contextlib import suppress

from dkv._errors import Code, LeaseLost, Rejected
from dkv.client import AsyncLease, Do
from tests.support.simulator.randomized.applications.application import Application

_KEYS = [b"app/service/%d" % number for number in range(12)]


class Registrant(Application):
    async def work(self) -> bool:
        rng = self.rng
        lost_leases: list[AsyncLease] = []
        with suppress(LeaseLost):
            async with self.kv.lease(rng.choice((2, 3)), on_lost=lost_leases.append) as lease:
                await self._register(lease.id)
                deadline = self.kv._driver.clock() + rng.uniform(1, 12)
                # `remaining` is the lease's time left in seconds, or 0 once it is lost.
                while (
                    lease.remaining and self.kv._driver.clock() < deadline and not self.is_finishing
                ):
                    await asyncio.sleep(0.3)
                if lease.remaining:
                    return True
                # The client checks for a lost lease at least once per second.
                await asyncio.sleep(1.1)
                # After a process pause, the lease's timer and the sleep above fire in the same loop
                # iteration. Sleep again so that the callback has run.
                await asyncio.sleep(0.01)
                assert (lost_leases, lease.remaining) == ([lease], 0), "on_lost must fire once"
                self.counts["leases_lost"] += 1
        return False

    async def _register(self, lease: int) -> None:
        keys = self.rng.sample(_KEYS, self.rng.choice((1, 3, 12)))
        try:
            await self.kv.txn(then=[Do.put(key, self.unique_value(), lease=lease) for key in keys])
        except Rejected as error:
            if error.code is not Code.LEASE_NOT_FOUND:
                raise
        if self.rng.random() < 0.3:
            await self.kv.put(keys[0], self.unique_value())  # Detaches the key from the lease.
