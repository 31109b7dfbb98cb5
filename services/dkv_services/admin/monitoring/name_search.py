"""Find the names of the queues and schedules, a few pages at a time.

The cluster has no list of either, and only its value marks a key as a schedule's record. So a
search reads all keys but those of the queues. The more it had to read, the later the next begins.
"""

from collections import deque
from typing import NamedTuple

from dkv._protocol.ranges import KeyRange
from dkv._schedule_record import parse_record
from dkv.client import AsyncClient, Invalid
from dkv.recipes._work_queue import QueueScan

_MAX_PAGES_PER_STEP = 20
# A step ends once it has had this much work, which is counted in keys.
_WORK_PER_STEP = 30_000
# A search is followed by one step of rest, which is a second, for this much work.
_WORK_PER_REST = 4_000
_WORK_PER_PAGE = 200
_VALUE_BYTES_PER_KEY = 256


class FoundNames(NamedTuple):
    """What one step has found."""

    queues: list[bytes]
    schedules: list[bytes]


class NameSearch:
    """Searches some ranges again and again.

    Attributes:
        is_complete: Whether it has reached their end at least once.
    """

    def __init__(self, kv: AsyncClient, ranges: list[KeyRange]) -> None:
        self.is_complete = False
        self._kv = kv
        self._ranges = ranges
        self._scans: deque[QueueScan] = deque()
        self._work = 0.0  # That of the current search, or what remains to be rested for.

    @property
    def is_resting(self) -> bool:
        """Whether no search is under way."""
        return not self._scans

    def rest(self, steps: float = 1) -> None:
        """Let steps pass without reading."""
        if self.is_resting:
            self._work = max(self._work - steps * _WORK_PER_REST, 0)

    async def step(self, found: FoundNames) -> bool:
        """Continue, and add to `found`. After a `RequestError`, the next step resumes.

        Returns:
            Whether this step has finished a search.
        """
        if self.is_resting:
            self.rest()
            if self._work:
                return False
            self._scans.extend(QueueScan(self._kv, *each, values=True) for each in self._ranges)
        max_work = self._work + _WORK_PER_STEP
        for _ in range(_MAX_PAGES_PER_STEP):
            if self._scans and self._work < max_work:
                await self._read_page(found)
        self.is_complete |= self.is_resting
        return self.is_resting

    async def _read_page(self, found: FoundNames) -> None:
        scan = self._scans[0]
        try:
            page = await scan.read_page()
        except Invalid:  # A permission's bounds may be longer than those of a list.
            self._scans.popleft()
            return
        if scan.is_done:
            self._scans.popleft()
        found.queues.extend(queue.all.removesuffix(b"/.") for queue in page.queues)
        self._work += _WORK_PER_PAGE
        for item in page.others:
            value = item.value or b""
            self._work += 1 + len(value) // _VALUE_BYTES_PER_KEY
            # Decoding is far slower than this test, especially if it fails.
            if b'"next_due"' in value and parse_record(value):
                found.schedules.append(item.key)
