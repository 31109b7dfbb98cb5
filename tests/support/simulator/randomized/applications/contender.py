"""An application that acquires a lock and writes to a resource, relying only on fencing.

Some attempts time out early, and some first tamper with the lock's keys as an operator might. If
its own key leaves the lock's queue, the application waits for the library to report the loss, so a
missing notification fails the run.
"""

from contextlib import suppress

from dkv.client import Do, LeaseLost
from tests.support.simulator.randomized.applications.application import Application
from tests.support.simulator.randomized.applications.meddler import meddle
from tests.support.simulator.randomized.checks.locks import LOCK, RESOURCE


class Contender(Application):
    async def work(self) -> bool:
        """Compete for the lock once, and return whether it was acquired."""
        rng = self.rng
        # The test oracle tracks the lock's queue and verifies mutual exclusion.
        lock_checker = self.oracle.locks
        await self.random_sleep(3.0)
        if rng.random() < 0.1:
            await meddle(self)
        lock = self.kv.election(LOCK, ttl=rng.choice((2, 3)))
        is_taken = bool(lock_checker.queue())
        # At the end of the run (`is_finishing`), faults stop and an attempt must succeed.
        timeout = None if self.is_finishing else rng.choice((None, None, 0, 0.5, 1.5))
        permit = await lock.campaign(b"", timeout)
        if permit is None:
            return False
        lock_checker.acquired(permit)
        self.counts.update(locks=1, locks_awaited=int(is_taken))
        try:
            await self.random_sleep(2.0)
            with suppress(LeaseLost):
                while rng.random() < 0.2:
                    await permit.proclaim(self.unique_value())
            put = Do.put(RESOURCE, b"%d %b" % (permit.token, self.unique_value()))
            # `permit.held` is a transaction condition that is true only while the lock is held.
            if not await self.kv.txn([permit.held], [put]):
                self.counts["writes_fenced"] += 1
            if permit.token not in lock_checker.queue():
                await permit.lost.wait()
        finally:
            await permit.release()
        return True
