"""Sends random transactions and single writes. The referee judges their answers."""

from contextlib import suppress

from dkv.errors import Rejected
from tests.simulation.random.applications.application import Application
from tests.support.model.generator import TxnGenerator


class Transactor(Application):
    tasks = 2

    async def work(self) -> bool:
        await self.rest(0.7)
        drawing = TxnGenerator(self.dice, self.model)
        pick = self.dice.random()
        with suppress(Rejected):
            if pick < 0.65:
                await self.kv.execute("txn", drawing.body(tag=self.unique()))
                return True
            if pick < 0.8:
                await self.kv.execute("read", drawing.body(writes=False))
            else:
                await self.kv.execute(*drawing.single())
        return False
