"""Takes a lock, and writes to a resource without asking whether it still holds it.

Some attempts give up early. Rarely it acts as an operator, and meddles with the lock's keys. If its
own key has left the queue it waits to be told, so a holder that is never told fails the run.
"""

from contextlib import suppress

from dkv.client import Do, LeaseLost
from tests.simulation.random.applications.application import Application
from tests.simulation.random.applications.meddler import meddle
from tests.simulation.random.checks.locks import LOCK, RESOURCE


class Contender(Application):
    async def work(self) -> bool:
        dice = self.dice
        check = self.referee.locks
        await self.rest(3.0)
        if dice.random() < 0.1:
            await meddle(self)
        lock = self.kv.election(LOCK, ttl=dice.choice((2, 3)))
        is_taken = bool(check.queue())
        timeout = None if self.is_calm else dice.choice((None, None, 0, 0.5, 1.5))
        token = await lock.campaign(b"", timeout)
        if not token:
            return False
        check.acquired(lock, token)
        self.counts.update(locks=1, locks_awaited=int(is_taken))
        try:
            await self.rest(2.0)
            with suppress(LeaseLost):
                while dice.random() < 0.2:
                    await lock.proclaim(self.unique())
            put = Do.put(RESOURCE, b"%d %b" % (token, self.unique()))
            if not await self.kv.txn([lock.held], [put]):
                self.counts["writes_fenced"] += 1
            if token not in check.queue():
                await lock.lost.wait()
        finally:
            await lock.resign()
        return True
