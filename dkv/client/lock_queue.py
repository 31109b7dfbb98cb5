"""Read the queue of a distributed lock, at a cost that does not depend on its length.

The `lock_queue` operation needs feature level 4. On an older cluster, the client lists the lock's
keys and computes the same result itself.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import NamedTuple

from dkv.client.calls import LINEARIZABLE
from dkv.client.lock_contenders import contender_key, sort_contenders
from dkv.client.loop_client import LoopClient
from dkv.client.results import Item, QueueSummary, parse_record
from dkv.client.txn import Compare, Do, Outcome
from dkv.errors import Code, Compacted, RequestError
from dkv.protocol import ops

# A client tries `lock_queue` again after this time, because the cluster may have been upgraded.
_UNSUPPORTED_RETRY_S = 60.0


class LockQueue(NamedTuple):
    """Reads the queue of the lock `name` through the client `kv`.

    `timeout` applies to each read, in seconds. None selects the client's timeout.
    """

    kv: LoopClient
    name: bytes
    timeout: float | None = None

    async def transact(self, send: Callable[[Do], Awaitable[Outcome]], before: int = 0) -> Outcome:
        """Run a transaction that ends by reading the queue.

        Args:
            send: Sends the transaction, with the given read as its last operation. It is called
                again if the cluster does not support that read.
            before: The create revision of the contender whose predecessor is wanted, or 0 for a
                contender that this transaction creates.

        Returns:
            The outcome, for `summarise`.
        """
        kv = self.kv
        if kv._clock() >= kv._lock_queue_retry_at:
            op = ops.LockQueue(self.name, before)
            try:
                return await send(Do(op, lambda reply: parse_record(QueueSummary, reply.result)))
            except RequestError as error:
                if error.code is not Code.UNSUPPORTED or error.applied != "no":
                    raise
            kv._lock_queue_retry_at = kv._clock() + _UNSUPPORTED_RETRY_S
        return await send(Do.list(self.name + b"/", keys_only=True))

    async def read(
        self, when: Sequence[Compare] = (), then: Sequence[Do] = (), before: int = 0
    ) -> Outcome:
        """Like `transact`, for a linearizable transaction with these conditions and other reads."""
        return await self.transact(
            lambda read: self.kv.txn(
                when, [*then, read], consistency=LINEARIZABLE, timeout=self.timeout
            ),
            before,
        )

    async def summarise(self, outcome: Outcome, before: int = 0) -> QueueSummary:
        """Return the queue that a successful transaction has read.

        Args:
            outcome: The result of `transact` or `read`.
            before: The create revision of the contender whose predecessor is wanted, or 0.

        Raises:
            Compacted: The keys had to be listed, and a compaction happened between two pages.
        """
        *_others, result = outcome.results
        if isinstance(result, QueueSummary):
            return result
        items = [*result.items]
        if result.token:  # A pagination token, unrelated to the fencing token.
            rest = self.kv.list(
                self.name + b"/",
                keys_only=True,
                token=result.token,
                consistency=LINEARIZABLE,
                timeout=self.timeout,
            )
            items += [item async for item in rest]
        contenders = sort_contenders(self.name, items)
        ahead = [item for item in contenders if not before or item.created < before]
        return QueueSummary(
            length=len(contenders),
            first=contenders[0].lease if contenders else 0,
            predecessor=ahead[-1].lease if ahead else 0,
        )

    async def is_empty(self) -> bool:
        """Return whether the lock is free."""
        return not (await self.summarise(await self.read())).length

    async def first(self) -> Item | None:
        """Return the holder's item, or None if the lock is free."""
        while True:
            with suppress(Compacted):  # Start over after a compaction between two reads.
                outcome = await self.read()
                if not (lease := (await self.summarise(outcome)).first):
                    return None
                key = contender_key(self.name, lease)
                return await self.kv.get(
                    key, revision=outcome.revision, consistency=LINEARIZABLE, timeout=self.timeout
                )
