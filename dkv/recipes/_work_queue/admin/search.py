"""Finds the queues below a prefix, and skips over their jobs."""

import asyncio
from contextlib import suppress
from typing import NamedTuple

from dkv.client import AsyncClient, Invalid, Item
from dkv.lowlevel import KeyRange
from dkv.recipes._base import Key, to_bytes
from dkv.recipes._work_queue.admin.status import QueueStatus, read_status
from dkv.recipes._work_queue.admin.view import PAGE_KEYS
from dkv.recipes._work_queue.keys import QueueKeys

_FIRST_PAGE_KEYS = 64
_CONCURRENT_READS = 16


async def find_queues(kv: AsyncClient, prefix: Key) -> list[QueueStatus]:
    """Return the status of the queue with this name, and of all below it, sorted by name."""
    folder = to_bytes(prefix)
    if folder and not folder.endswith(b"/"):
        folder += b"/"
    queues = await _find_candidates(kv, folder)
    found: list[QueueStatus] = []
    for start in range(0, len(queues), _CONCURRENT_READS):
        group = queues[start : start + _CONCURRENT_READS]
        reads = [read_status(kv, queue, queue.dead_letters(None)) for queue in group]
        for result in await asyncio.gather(*reads, return_exceptions=True):
            if isinstance(result, BaseException):
                raise result
            found.append(result)
    return [status for status in found if status.exists]


async def _find_candidates(kv: AsyncClient, folder: bytes) -> list[QueueKeys]:
    scan = QueueScan(kv, *KeyRange.under(folder))
    queues: dict[str, QueueKeys] = {}
    while not scan.is_done:
        queues |= {queue.name: queue for queue in (await scan.read_page()).queues}
    return [queues[name] for name in sorted(queues)]


class ScanPage(NamedTuple):
    """The keys of one request: the queues that may exist, and the keys that are no queue's."""

    queues: list[QueueKeys]
    others: list[Item]


class QueueScan:
    """Lists a range a page at a time. It skips queues, and folders whose names start with a dot.

    Args:
        kv: The client.
        start: The first key.
        end: The key after the last one, or empty for no bound.
        values: Whether to read values too.

    Attributes:
        is_done: Whether the last page has been read.
    """

    def __init__(self, kv: AsyncClient, start: bytes, end: bytes, *, values: bool = False) -> None:
        self.is_done = False
        self._kv = kv
        self._first = start
        self._start = start
        self._end = end or None
        self._values = values
        self._limit = _FIRST_PAGE_KEYS

    async def read_page(self) -> ScanPage:
        """Read the next page. If that fails, the call can be repeated."""
        start, end = self._start, self._end
        page = await self._kv.page(
            start=start, end=end, limit=self._limit, keys_only=not self._values
        )
        found = ScanPage([], [])
        for item in page.items:
            if item.key < start:
                continue
            start = item.key + b"\0"
            name, separator, rest = item.key.partition(b"/.")
            # No queue's name contains the separator.
            if separator and (queue := _parse_queue(name, item.key)):
                start = KeyRange.under(queue.all).end
                owner = queue.default_origin
                found.queues.append(owner if owner and owner.all >= self._first else queue)
            elif b"/" in rest:
                start = KeyRange.under(item.key[: item.key.index(b"/", len(name) + 1) + 1]).end
            else:
                found.others.append(item)
        self._start = start
        self.is_done = not page.token or bool(end and start >= end)
        has_skipped = self.is_done or start != page.items[-1].key + b"\0"
        self._limit = _FIRST_PAGE_KEYS if has_skipped else min(4 * self._limit, PAGE_KEYS)
        return found


def _parse_queue(name: bytes, key: bytes) -> QueueKeys | None:
    """Return the queue with this name, if the key shows that it is one."""
    with suppress(Invalid):
        queue = QueueKeys(name + b"/")
        queue.check_length()
        locks = (lock + b"/" for lock in queue.worker_folders)
        folders = (*queue.lanes, queue.claims, queue.dead_letter_names, *locks)
        if key == queue.pause or key.startswith(folders):
            return queue
    return None
