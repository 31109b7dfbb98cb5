"""A workload that detects lost and duplicated writes by incrementing a counter."""

import asyncio

from dkv.client import AsyncClient, ConditionFailed, Rejected, Uncertain
from tests.support.waiting import async_wait_until


class CounterWorkload:
    """Increments a key with compare-and-swap, from any number of clients.

    The final value must be between `acknowledged` and `acknowledged + unknown`.

    Attributes:
        acknowledged: The number of increments that succeeded.
        unknown: The number of increments that may or may not have been applied.
        running: Set this to False to make `run` return.
    """

    def __init__(self) -> None:
        self.acknowledged = 0
        self.unknown = 0
        self.running = True

    async def run(self, client: AsyncClient, key: bytes) -> None:
        while self.running:
            item = await client.get(key)
            value = int(item.value or b"0") if item else 0
            # `key_revision` is etcd's mod revision. Expecting 0 means that the key must not exist.
            revision = item.key_revision if item else 0
            try:
                await client.put(key, str(value + 1), expected=revision)
                self.acknowledged += 1
            except ConditionFailed:
                pass
            except Rejected:
                await asyncio.sleep(0)
            except Uncertain:
                self.unknown += 1

    async def wait_for_increments(self, count: int) -> None:
        """Wait until `count` more increments have been acknowledged."""
        target = self.acknowledged + count
        await async_wait_until(lambda: self.acknowledged >= target, f"{count} more increments")
