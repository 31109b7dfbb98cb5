"""Finds the jobs that nobody has claimed, and reads them.

A worker reads a job before it claims it. A claim's transaction thus needs no reads, so many can
share a message, and a job's own lease does not run while it crosses a slow link.
"""

from collections.abc import Sequence
from typing import NamedTuple

from dkv.client import AsyncClient, Code, Compare, Do, If, Invalid, Outcome, Page
from dkv.recipes._work_queue.keys import JobKeys, QueueKeys

# The first page has room for this many claimed jobs, in addition to the wanted ones.
_CLAIMED_JOBS_IN_FIRST_PAGE = 64
_MAX_PAGE_KEYS = 512  # A search that needs a second page may have many delayed jobs to skip.


class Search(NamedTuple):
    """The oldest jobs that were available at a revision, in order."""

    found: list[JobKeys]
    revision: int


class AvailableJob(NamedTuple):
    """A job that was available when it was read.

    Attributes:
        keys: The job's keys.
        value: The job's value.
        mod_revision: The revision that wrote the value.
        attempts: The value of the attempts key, or None unless the job was interrupted.
    """

    keys: JobKeys
    value: bytes
    mod_revision: int
    attempts: bytes | None

    @property
    def is_unchanged(self) -> list[Compare]:
        """The conditions under which the job is still available, and is as it was read."""
        keys = self.keys
        return [
            _is_unclaimed(keys),
            If.mod_revision(keys.job) == self.mod_revision,
            If.absent(keys.attempts)
            if self.attempts is None
            else If.value(keys.attempts) == self.attempts,
        ]


async def find_available(kv: AsyncClient, queue: QueueKeys, count: int) -> Search:
    """Find up to `count` jobs in the first page that has any. The rest are never read."""
    token = b""
    limit = min(count + _CLAIMED_JOBS_IN_FIRST_PAGE, _MAX_PAGE_KEYS)
    while True:
        page = await kv.page(
            queue.jobs, token=token, limit=limit, keys_only=True, consistency="linearizable"
        )
        found = await _select_unclaimed(kv, queue, page)
        if found or not page.token:
            return Search(
                [JobKeys(queue, position) for position in found[:count]], page.store_revision
            )
        token = page.token
        limit = _MAX_PAGE_KEYS


async def read_candidates(kv: AsyncClient, jobs: Sequence[JobKeys]) -> list[AvailableJob]:
    """Read as many leading jobs as fit into one response, but at least one.

    Jobs that have been claimed or removed meanwhile are left out.

    Raises:
        Invalid: The attempts keys are so large that the response has no room for any job.
    """
    outcome = await kv.txn(then=map(_build_read, jobs), consistency="linearizable")
    if (first := outcome.results[0]) and first.results[1].token:
        # This would look like a lost race, and be repeated forever.
        raise Invalid(
            Code.TOO_LARGE,
            f"cannot read {jobs[0].description}, because a key under the queue's '.attempts/' has "
            "a huge value instead of a counter; delete that key",
        )
    return [
        candidate
        for keys, result in zip(jobs, outcome.results, strict=True)
        if (candidate := _parse_read(keys, result))
    ]


async def _select_unclaimed(kv: AsyncClient, queue: QueueKeys, page: Page) -> list[bytes]:
    positions = [item.key.removeprefix(queue.jobs) for item in page.items]
    if not positions:
        return []
    claims = kv.list(
        start=queue.claims + positions[0],
        end=queue.claims + positions[-1] + b"\0",
        revision=page.store_revision,
        keys_only=True,
        consistency="linearizable",
    )
    claimed = {item.key.removeprefix(queue.claims) async for item in claims if item.lease}
    return [position for position in positions if position not in claimed]


def _is_unclaimed(keys: JobKeys) -> Compare:
    # A claim without a lease is a copy, which nobody holds.
    return If.lease(keys.claim) == 0


def _build_read(keys: JobKeys) -> Do:
    # Once the response is full, a `get` would fail, whereas a `list` returns nothing. The node runs
    # all `get` operations first.
    read_job = Do.list(start=keys.job, end=keys.job + b"\0")
    return Do.txn([_is_unclaimed(keys)], [Do.get(keys.attempts), read_job])


def _parse_read(keys: JobKeys, result: Outcome) -> AvailableJob | None:
    if not result:
        return None
    attempts, page = result.results
    if not page.items:
        return None
    (job,) = page.items
    return AvailableJob(keys, job.value, job.mod_revision, attempts.value if attempts else None)
