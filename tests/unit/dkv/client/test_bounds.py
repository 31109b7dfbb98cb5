"""What limits a client's memory, and how far behind a shared poll may be."""

import asyncio
import tracemalloc
from typing import TypeVar

from dkv.client import SpaceRow
from dkv.client.calls import CallSpec
from dkv.client.grouping import CallResult
from dkv.client.sync_methods import SyncMethods
from dkv.client.watch import SharedPolls, WatchSpec, _Fetch
from dkv.limits import MAX_SUB_REVISIONS, MIB
from dkv.protocol.cursor import Cursor

T = TypeVar("T")


class ManyParts(SyncMethods):
    """Serves `space` in 200 parts with the same 100 names, as a store with much history does."""

    consistency = "linearizable"
    parts = 200

    def _call(self, request: CallSpec[T]) -> T:
        self.parts -= 1
        rows = [(b"%02d/" % name, 1, 2, 3) for name in range(100)]
        return request.parse(CallResult((rows, b"more" if self.parts else b""), 1, "n1"))


def test_space_needs_memory_for_its_names_not_for_its_parts() -> None:
    tracemalloc.start()
    try:
        rows = ManyParts().space()
        _now, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (len(rows), rows[0]) == (100, SpaceRow(b"00/", 200, 400, 600))
    assert peak < MIB


def test_a_watch_joins_no_poll_that_is_more_than_1000_revisions_behind() -> None:
    """It would see nothing new until the other watch has caught up."""

    async def joins(behind: int) -> bool:
        polls = SharedPolls()
        watched = WatchSpec(b"", b"", None, previous=False, wait_ms=1)
        poll = _Fetch(asyncio.Event().wait())
        poll.watch_count = 1
        polls.add(watched, Cursor(b"cluster", MAX_SUB_REVISIONS), poll)
        return polls.find(watched, Cursor(b"cluster", (1 + behind) * MAX_SUB_REVISIONS)) is poll

    assert [asyncio.run(joins(x)) for x in (-1, 0, 1_000, 1_001)] == [False, True, True, False]
