"""Finds the positions of jobs by their ids.

A job that has moved can be anywhere, and no index could prove that it is gone (see `keys.py`). But
its key ends with its id, so the node can search for it, which is far cheaper than sending all keys.

A search takes about 10 ms of CPU time among 50,000 jobs, and serves 256 ids. Below feature level 8
the client searches, which costs 15 times as much.
"""

import asyncio
from collections import defaultdict
from collections.abc import Collection
from typing import Any

from dkv._limits import MAX_KEY_BYTES
from dkv.client import AsyncClient, Code, Invalid
from dkv.recipes._work_queue.admin.view import PAGE_KEYS
from dkv.recipes._work_queue.keys import JobKeys, QueueKeys, parse_id

# No job has a longer id, and its keys could be too long for a request.
_MAX_ID_BYTES = 85
# This much of an id's end includes its random tag, or the hash of its unique name.
_SUFFIX_BYTES = 16
_SUFFIXES_PER_PASS = MAX_KEY_BYTES // _SUFFIX_BYTES
# Beyond this many passes of the node over the keys, it costs less to send them all once.
_MAX_PASSES = 12


def could_be_id(job_id: bytes) -> bool:
    """Return whether any job can have this id."""
    return 0 < len(job_id) <= _MAX_ID_BYTES and parse_id(job_id) == job_id


async def locate_jobs(
    kv: AsyncClient, queue: QueueKeys, job_ids: Collection[bytes], revision: int
) -> dict[bytes, JobKeys]:
    """Search all lanes as of a revision, and return the jobs that they have by their ids."""
    wanted = set(filter(could_be_id, job_ids))
    found: dict[bytes, JobKeys] = {}

    async def scan(lane: bytes, **options: Any) -> None:
        async for item in kv.list(
            lane,
            revision=revision,
            keys_only=True,
            limit=PAGE_KEYS,
            consistency="linearizable",
            **options,
        ):
            position = item.key[len(lane) :]
            if (job_id := parse_id(position)) in wanted:
                found[job_id] = JobKeys(queue, lane, position)
                if len(found) == len(wanted):
                    return

    if len(filters := _build_filters(wanted)) <= _MAX_PASSES:
        # These share a message.
        scans = [scan(lane, **options) for lane in queue.lanes for options in filters]
        results = await asyncio.gather(*scans, return_exceptions=True)
        error = next(filter(None, results), None)
        if error is None:
            return found
        # Below feature level 8, only the client can filter.
        if not isinstance(error, Invalid) or error.code is not Code.UNSUPPORTED:
            raise error
    for lane in reversed(queue.lanes):
        if len(found) < len(wanted):
            await scan(lane)
    return found


def _build_filters(job_ids: set[bytes]) -> list[dict[str, Any]]:
    """Return the options of some lists, which together return at least the keys of these jobs."""
    suffixes_by_length = defaultdict(list)
    for suffix in sorted({job_id[-_SUFFIX_BYTES:] for job_id in job_ids}):
        suffixes_by_length[len(suffix)].append(suffix)
    return [
        {"suffix": b"".join(suffixes[start : start + _SUFFIXES_PER_PASS]), "suffix_length": length}
        for length, suffixes in suffixes_by_length.items()
        for start in range(0, len(suffixes), _SUFFIXES_PER_PASS)
    ]
