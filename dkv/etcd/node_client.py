"""The client through which the etcd port sends requests to its node."""

import asyncio

from dkv.client import AsyncClient

MAX_BATCH_DELAY_S = 0.015


class NodeClient(AsyncClient):
    """A client that keeps a batch open for as long as each loop iteration adds to it.

    Every batch costs the cluster a round of messages and disk writes. While the port translates
    some calls, more arrive on its sockets, and these can share that round. A single call is sent at
    once, and an idle loop never waits.
    """

    def _flush(self) -> None:
        deadline_s = asyncio.get_running_loop().time() + MAX_BATCH_DELAY_S
        self._flush_unless_growing(1, deadline_s)

    def _flush_unless_growing(self, previous_count: int, deadline_s: float) -> None:
        loop = asyncio.get_running_loop()
        count = sum(group.pending_count for group in self._engine.retries.ready)
        if count > previous_count and loop.time() < deadline_s:
            # Unlike `call_soon`, a timer runs after the work that this iteration's input schedules.
            loop.call_later(0, self._flush_unless_growing, count, deadline_s)
        else:
            super()._flush()
