"""An application that sends random transactions and writes, which the `Oracle` checks.

The oracle compares every result with a reference model of the store.
"""

from contextlib import suppress

from dkv._errors import Rejected
from dkv._protocol import ops
from tests.support.model.generator import TxnGenerator
from tests.support.simulator.randomized.applications.application import Application


class Transactor(Application):
    tasks = 2  # The number of concurrent tasks that repeat `work`.

    async def work(self) -> bool:
        """Send one request, and return whether it was an accepted read-write transaction."""
        await self.random_sleep(0.7)
        generator = TxnGenerator(self.rng, self.model)
        roll = self.rng.random()
        with suppress(Rejected):
            if roll < 0.65:
                await self.kv.execute(ops.Txn(generator.body(tag=self.unique_value())))
                return True
            if roll < 0.8:
                await self.kv.execute(ops.ReadTxn(generator.body(writes=False)))
            else:
                # Send one write outside any transaction.
                raw = generator.single()
                await self.kv.execute(ops.CLASSES[raw[0]].from_wire(raw))
        return False
