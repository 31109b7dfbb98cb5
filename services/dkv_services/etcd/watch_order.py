"""Keeps a write from overtaking the watches that its connection has requested before it.

A watch without a revision starts at a linearizable read. Some clients, such as jetcd, send their
next write without waiting for that read, and the write could commit first. Starting the watch any
earlier would replay finished writes, so the write waits instead.

Recording each request would take memory for every unread one. So a Watch stream handles its
requests in batches: a batch is all that had arrived when the previous one ended. A request that has
arrived is therefore in its stream's current batch, or in the next.

A write waits only for its own user's watches, because users may share a proxy's connection.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple


class _RequestBatch(NamedTuple):
    number: int
    ended: asyncio.Event


class WatchOrder:
    """The unfinished batches of one connection.

    A proxy sends the calls of many users on one connection, so a write only waits for the watches
    of its own user.
    """

    __slots__ = ("_batches", "_last_number")

    def __init__(self) -> None:
        self._batches: dict[str, OrderedDict[int, _RequestBatch]] = {}  # By user, oldest first.
        self._last_number = 0

    def begin_batch(self, user: str) -> int:
        """Hold back the user's next writes, and return a number for `end_batch`."""
        self._last_number += 1
        batch = _RequestBatch(self._last_number, asyncio.Event())
        self._batches.setdefault(user, OrderedDict())[batch.number] = batch
        return batch.number

    def end_batch(self, user: str, number: int) -> None:
        """Stop holding back writes for a batch."""
        self._batches[user].pop(number).ended.set()
        if not self._batches[user]:
            del self._batches[user]

    def is_busy(self, user: str) -> bool:
        """Return whether any of the user's watch requests has not been handled yet."""
        return user in self._batches

    async def wait(self, user: str, timeout_s: float) -> None:
        """Wait until the user's watch requests so far are handled, or at most `timeout_s`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._wait_for_current_batches(user)
                await self._wait_for_current_batches(user)  # These are the next ones.

    async def _wait_for_current_batches(self, user: str) -> None:
        last_number = self._last_number
        while batches := self._batches.get(user):
            oldest = next(iter(batches.values()))
            if oldest.number > last_number:
                return
            await oldest.ended.wait()


class WatchBacklog:
    """The unhandled requests of one Watch stream, as its `RequestBuffer` reports them.

    The stream must handle each request before it asks for the next. Call `close` when it stops.
    """

    __slots__ = ("_batch", "_batch_bytes", "_is_active", "_order", "_user")

    def __init__(self, order: WatchOrder, user: str) -> None:
        self._order = order
        self._user = user
        self._is_active = True
        self._batch = 0  # The number of the current batch, or 0 if there is none.
        self._batch_bytes = 0  # How much of that batch is still in the buffer.
        self.record_arrival()  # Requests may have arrived with the headers.

    def record_arrival(self) -> None:
        """Record that there may be a request to handle."""
        if self._is_active and not self._batch:
            self._batch = self._order.begin_batch(self._user)

    def record_take(self, taken_bytes: int, buffered_bytes: int) -> None:
        """Record that the stream takes its next request from a buffer of this size."""
        if self._batch_bytes <= 0:
            self.record_idle()
            self.record_arrival()
            self._batch_bytes = buffered_bytes
        self._batch_bytes -= taken_bytes

    def record_idle(self) -> None:
        """Record that the stream cannot continue until its client acts."""
        if self._batch:
            self._order.end_batch(self._user, self._batch)
        self._batch = 0
        self._batch_bytes = 0

    @contextmanager
    def pause(self) -> Iterator[None]:
        """Let writes pass during the block, however many requests arrive."""
        was_active = self._is_active
        self.close()
        yield
        self._is_active = was_active
        self.record_arrival()

    def close(self) -> None:
        """Stop holding back writes."""
        self._is_active = False
        self.record_idle()
