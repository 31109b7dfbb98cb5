"""Finds the queues below a prefix, and skips over their jobs."""

import asyncio
from contextlib import suppress

from dkv.client import AsyncClient, Invalid
from dkv.recipes._base import Key, to_bytes
from dkv.recipes._work_queue.keys import QueueKeys
from dkv.recipes._work_queue.status import QueueStatus, read_status
from dkv.recipes._work_queue.view import PAGE_KEYS, Span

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
    queues: dict[str, QueueKeys] = {}
    start, end = Span.under(folder) if folder else (b"", None)
    limit = _FIRST_PAGE_KEYS
    while True:
        page = await kv.page(start=start, end=end, limit=limit, keys_only=True)
        for item in page.items:
            if item.key < start:
                continue
            start = item.key + b"\0"
            name, separator, rest = item.key.partition(b"/.")
            if not separator:
                continue
            # No queue's name contains the separator.
            if queue := _parse_queue(name, item.key):
                start = Span.under(queue.all).end
                owner = queue.default_origin
                queue = owner if owner and owner.all.startswith(folder) else queue
                queues[queue.name] = queue
            elif b"/" in rest:
                start = Span.under(item.key[: item.key.index(b"/", len(name) + 1) + 1]).end
        if not page.token or (end and start >= end):
            return [queues[name] for name in sorted(queues)]
        has_skipped = start != page.items[-1].key + b"\0"
        limit = _FIRST_PAGE_KEYS if has_skipped else min(4 * limit, PAGE_KEYS)


def _parse_queue(name: bytes, key: bytes) -> QueueKeys | None:
    """Return the queue with this name, if the key shows that it is one."""
    with suppress(Invalid):
        queue = QueueKeys(name + b"/")
        queue.check_length()
        locks = (lock + b"/" for lock in queue.worker_locks)
        folders = (*queue.lanes, queue.claims, queue.dead_letter_names, *locks)
        if key == queue.pause or key.startswith(folders):
            return queue
    return None
