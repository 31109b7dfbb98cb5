"""Reads the latest errors of failing jobs, without searching for those jobs."""

import heapq
from typing import NamedTuple

from msgspec import Struct

from dkv._stored_json import decode_or_none
from dkv.client import AsyncClient, Page
from dkv.recipes._base import to_text
from dkv.recipes._work_queue.dead_letters import parse_reason
from dkv.recipes._work_queue.keys import QueueKeys
from dkv.recipes._work_queue.reason import Reason

# Reasons are sorted by id, so all would have to be read to be sure of the latest.
SAMPLE_SIZE = 100


class Failure(NamedTuple):
    """The last failed attempt of a job that is not dead.

    Attributes:
        job_id: The job's id.
        time_ms: The Unix time of the failure.
        attempt: The attempt's number.
        reason: Why it has failed.
    """

    job_id: str
    time_ms: int
    attempt: int
    reason: Reason


class _RetryFields(Struct):
    """What the reason of a retry has beyond `Reason`."""

    attempt: int


async def sample_failures(kv: AsyncClient, queue: QueueKeys, limit: int) -> list[Failure]:
    """Return the latest failures of the first failing jobs, newest first, with one request."""
    page = await kv.page(queue.reasons, limit=SAMPLE_SIZE, full=True)
    return heapq.nlargest(limit, parse_failures(queue, page), lambda failure: failure.time_ms)


def parse_failures(queue: QueueKeys, reasons: Page) -> list[Failure]:
    """Return the failures on a page of a queue's reasons, which was read with all metadata."""
    failures = []
    for item in reasons.items:
        # If this is a dead-letter queue, its letters' reasons have no `attempt`, and are left out.
        if fields := decode_or_none(item.value, _RetryFields):
            job_id = to_text(item.key.removeprefix(queue.reasons))
            reason = parse_reason(item.value or b"")
            failures.append(Failure(job_id, item.timestamp_ms, fields.attempt, reason))
    return failures
