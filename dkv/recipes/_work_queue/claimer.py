"""`Claimer`: chooses which of the available jobs to claim, and how many at once.

It first tries the oldest jobs, so no job starves, and a single worker stays in order. If another
worker was faster, it tries a random choice of the next ones, so that the losers do not all collide
again. As in TCP's congestion control, it backs off quickly and recovers gradually.
"""

from collections.abc import Callable
from itertools import takewhile
from random import Random
from typing import NamedTuple

from dkv import lowlevel
from dkv.client import AsyncClient, RequestError
from dkv.recipes._work_queue.claim import Claim, acquire_all
from dkv.recipes._work_queue.keys import JobKeys, QueueKeys
from dkv.recipes._work_queue.retry_policy import RetryPolicy
from dkv.recipes._work_queue.search import find_available, read_candidates

_MAX_BATCH_JOBS = 100  # A transaction can read this many, even if their keys are as long as can be.
# Renewals wait behind a batch on the same connection, so reading it may take this share of the TTL.
_READ_SHARE_OF_TTL = 1 / 8
# A worker backs off unless more than this share of its claims succeeds.
_MIN_SHARE_CLAIMED = 0.75
_SPREAD_GROWTH = 2.0
_SPREAD_DECAY = 0.8
_MAX_SPREAD = 256.0

# Returns how many jobs may be claimed now. The number may grow while a worker waits for a job.
FreeSlots = Callable[[], int]


class _ClaimResult(NamedTuple):
    """The outcome of one try.

    Attributes:
        claims: The claims that have succeeded.
        tried_count: How many claims were sent.
    """

    claims: list[Claim]
    tried_count: int


class Claimer:
    """Claims the jobs of one queue, without waiting for any.

    Args:
        kv: The client.
        keys: The queue's keys.
        ttl: The time to live of each claim, in seconds.
        policy: What happens to a job if it fails.
    """

    def __init__(self, kv: AsyncClient, keys: QueueKeys, ttl: float, policy: RetryPolicy) -> None:
        self._kv = kv
        self._keys = keys
        self._ttl = ttl
        self._policy = policy
        self._batch_jobs = _MAX_BATCH_JOBS
        # After a lost race, how many jobs there are to choose from for each one that is wanted.
        self._spread = 1.0

    async def claim_available(self, free_slots: FreeSlots) -> tuple[list[Claim], int]:
        """Return claims and the revision of the search. There are none only if it found no job."""
        while True:
            count = min(free_slots(), self._batch_jobs)
            wanted = count + round(count * self._spread)
            try:
                found, revision = await find_available(self._kv, self._keys, wanted)
                if not found:
                    return [], revision
                claims = await self._claim_some(found, count)
            except RequestError:
                self._batch_jobs = 1  # The batch may have been too large for the link.
                raise
            if claims and claims[0].is_exhausted:
                await claims[0].move_to_dead_letters(claims[0].failures)
            elif claims:
                return claims, revision

    async def _claim_some(self, jobs: list[JobKeys], count: int) -> list[Claim]:
        """Claim up to `count` jobs: the first ones, or any others if those are taken."""
        oldest, others = jobs[:count], jobs[count:]
        batch = await self._claim_leading(oldest)
        if not batch.claims and others:
            # Lease ids come from the client's random generator, which simulations can seed.
            chosen = Random(self._kv.lease().id).sample(others, min(count, len(others)))
            batch = await self._claim_leading(sorted(chosen, key=lambda keys: keys.job))
        if len(batch.claims) > _MIN_SHARE_CLAIMED * batch.tried_count:
            self._spread = max(self._spread * _SPREAD_DECAY, 1.0)
        else:
            self._spread = min(self._spread * _SPREAD_GROWTH, _MAX_SPREAD)
            self._batch_jobs = min(self._batch_jobs, max(count // 2, 1))
        return batch.claims

    async def _claim_leading(self, jobs: list[JobKeys]) -> _ClaimResult:
        """Claim some leading jobs. One that is a suspect or is exhausted is claimed alone."""
        started_at = lowlevel.current_time(self._kv)
        candidates = await read_candidates(self._kv, jobs)
        if not candidates:
            return _ClaimResult([], 0)
        self._adapt_batch_size(len(candidates), lowlevel.current_time(self._kv) - started_at)
        claims = [Claim(self._kv, job, self._ttl, self._policy) for job in candidates]
        ordinary = list(takewhile(_may_share_a_batch, claims))
        if len(ordinary) < len(claims):
            # Crashes leave many suspects in a row, and the rest of each batch is read in vain.
            self._batch_jobs = min(self._batch_jobs, max(len(ordinary), 1))
        tried = ordinary[: self._batch_jobs] or claims[:1]
        return _ClaimResult(await acquire_all(self._kv, tried), len(tried))

    def _adapt_batch_size(self, read_count: int, read_s: float) -> None:
        """Double the size of a batch, unless the latest read shows that this takes too long."""
        self._batch_jobs = min(2 * self._batch_jobs, _MAX_BATCH_JOBS)
        allowed_s = _READ_SHARE_OF_TTL * self._ttl
        if read_s / read_count * self._batch_jobs > allowed_s:
            self._batch_jobs = max(int(allowed_s / read_s * read_count), 1)


def _may_share_a_batch(claim: Claim) -> bool:
    return not claim.is_suspect and not claim.is_exhausted
