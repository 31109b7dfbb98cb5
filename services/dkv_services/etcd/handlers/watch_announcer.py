"""Tells the node which key ranges the etcd clients watch.

Watch hints make the leader send a follower a change at once if a poll on that follower covers the
key. The feed polls all keys, so one idle etcd watch would make every write urgent. The feed's polls
are therefore `lazy`, which means that they do not count. In their place, this module polls each
watched range once in a while, and discards the response.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from dkv._limits import SECOND
from dkv._protocol import ops
from dkv._protocol.range_summary import RangeSummary
from dkv._protocol.ranges import KeyRange
from dkv.client import RequestError
from dkv_actors.core.limits import WATCH_HINT_RETENTION_US
from dkv_services.etcd.node_view import NodeView
from dkv_services.etcd.scheduler import create_shared_task

# Each range is announced again well before the node forgets it.
_RENEWAL_S = WATCH_HINT_RETENTION_US / SECOND * 2 / 3
_RANGES_PER_STEP = 256


class WatchAnnouncer:
    """Announces a bounded summary of the watched ranges, from the first `add` until `stop`.

    Args:
        node: The node to inform.
        list_ranges: Returns the ranges of all open watches.
        get_revision: Returns a recent revision, so that the polls need not search the history.
    """

    def __init__(
        self,
        node: NodeView,
        list_ranges: Callable[[], list[KeyRange]],
        get_revision: Callable[[], int],
    ) -> None:
        self._node = node
        self._list_ranges = list_ranges
        self._get_revision = get_revision
        self._summary = RangeSummary()
        self._has_grown = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def add(self, keys: KeyRange) -> None:
        """Announce the range of a new watch, unless it is covered already."""
        if self._task is None:
            self._task = create_shared_task(self._announce_forever())
        if self._summary.add(keys.start, keys.end):
            self._has_grown.set()

    def stop(self) -> None:
        """Stop announcing, because the last watch has been closed."""
        if self._task is not None:
            self._task.cancel()
            self._task = None

    async def _announce_forever(self) -> None:
        while True:
            await self._rebuild_summary()
            with suppress(TimeoutError):
                async with asyncio.timeout(_RENEWAL_S):
                    await self._announce_each_range_once()

    async def _rebuild_summary(self) -> None:
        """Drop the ranges of closed watches."""
        self._summary = RangeSummary()
        for count, keys in enumerate(self._list_ranges(), start=1):
            self._summary.add(keys.start, keys.end)
            if count % _RANGES_PER_STEP == 0:
                await asyncio.sleep(0)

    async def _announce_each_range_once(self) -> None:
        announced: set[tuple[bytes, bytes]] = set()
        while True:
            self._has_grown.clear()
            ranges = set(self._summary.ranges())
            for start, end in sorted(ranges - announced):
                # A failure only delays events by a few milliseconds, until the next renewal.
                with suppress(RequestError):
                    await self._node.kv.execute(
                        ops.Watch(start=start, end=end, revision=self._get_revision() + 1, limit=1)
                    )
            announced = ranges
            await self._has_grown.wait()
