"""Read the queue of a distributed lock, at a cost that does not depend on its length."""

from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from dkv._errors import Compacted
from dkv._protocol import ops
from dkv._protocol.results import Item, LockQueueResult
from dkv.client._async_methods import AsyncMethods
from dkv.client._engine.calls import LINEARIZABLE
from dkv.client._locks.contenders import contender_key
from dkv.client._results import Outcome
from dkv.client._txn import Compare, Do


class LockQueue(NamedTuple):
    """Reads the queue of the lock `name` through the client `kv`.

    `timeout` applies to each read, in seconds. None selects the client's timeout.
    """

    kv: AsyncMethods
    name: bytes
    timeout: float | None = None

    def summary(self, before: int = 0) -> Do:
        """Return the operation that reads a `LockQueueResult` in a transaction.

        Args:
            before: The create revision of the contender whose predecessor is wanted, or 0 for a
                contender that the same transaction creates.
        """
        op = ops.LockQueue(self.name, before)
        return Do(op, lambda reply: LockQueueResult.from_wire(reply.result))

    async def read(
        self, when: Sequence[Compare] = (), then: Sequence[Do] = (), before: int = 0
    ) -> Outcome:
        """Run a linearizable transaction with these conditions and reads, followed by `summary`."""
        return await self.kv.txn(
            when, [*then, self.summary(before)], consistency=LINEARIZABLE, timeout=self.timeout
        )

    async def is_empty(self) -> bool:
        """Return whether the lock is free."""
        (queue,) = (await self.read()).results
        return not queue.length

    async def first(self) -> Item | None:
        """Return the holder's item, or None if the lock is free."""
        while True:
            with suppress(Compacted):  # Start over after a compaction between two reads.
                outcome = await self.read()
                (queue,) = outcome.results
                if not queue.first:
                    return None
                key = contender_key(self.name, queue.first)
                return await self.kv.get(
                    key,
                    revision=outcome.store_revision,
                    consistency=LINEARIZABLE,
                    timeout=self.timeout,
                )
