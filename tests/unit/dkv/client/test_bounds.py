"""Bounds on the client's memory use, and on the lag of watches that share one long poll."""

import asyncio
import tracemalloc

import pytest

from dkv._limits import MAX_SUB_REVISIONS, MIB
from dkv._protocol.cursor import Cursor
from dkv.client import AsyncClient, SpaceRow
from dkv.client._blocking.methods import SyncMethods
from dkv.client._engine.calls import CallSpec
from dkv.client._engine.grouping import CallResult
from dkv.client._watch import SharedPolls, WatchSpec, _SharedPoll


class PaginatedSpaceClient(SyncMethods):
    """Returns `space` (usage per prefix) as 200 pages that repeat the same 100 prefixes."""

    consistency = "linearizable"
    remaining_pages = 200

    def _call[T](self, request: CallSpec[T], timeout: float | None = None) -> T:
        self.remaining_pages -= 1
        # Each row is a prefix with three counters, which the client adds up across pages.
        rows = [(b"%02d/" % number, 1, 2, 3) for number in range(100)]
        return request.parse(
            CallResult((rows, b"more" if self.remaining_pages else b""), revision=1, node="n1")
        )


@pytest.mark.ci
def test_space_memory_does_not_grow_with_page_count() -> None:
    tracemalloc.start()
    try:
        rows = PaginatedSpaceClient().space()
        _current, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (len(rows), rows[0]) == (100, SpaceRow(b"00/", 200, 400, 600))
    assert peak < MIB


def test_watch_does_not_join_poll_more_than_1000_revisions_behind() -> None:
    """The watch would receive no events until the lagging poll has caught up."""

    async def joins_poll(lag: int) -> bool:
        spec = WatchSpec(b"", b"", None, prev_kv=False, wait_ms=1)
        async with AsyncClient("127.0.0.1:1", insecure=True) as kv:
            polls = SharedPolls(kv._driver)
            poll = _SharedPoll(
                kv._driver, spec, Cursor(b"cluster", MAX_SUB_REVISIONS), credit_bytes=0
            )
            polls.add(spec, poll)
            return polls.find(spec, Cursor(b"cluster", (1 + lag) * MAX_SUB_REVISIONS)) is poll

    assert [asyncio.run(joins_poll(revisions)) for revisions in (-1, 0, 1_000, 1_001)] == [
        False,
        True,
        True,
        False,
    ]
