"""Removes a job by its id, unless a worker holds it."""

from contextlib import suppress

from dkv.client import AsyncClient, Compacted, Do, If, Outcome
from dkv.recipes._work_queue.keys import WAITING_CLAIM, JobKeys, QueueKeys

# No job has a longer id, and its keys could be too long for a request.
_MAX_ID_BYTES = 85


async def cancel_job(kv: AsyncClient, queue: QueueKeys, job_id: bytes) -> bool:
    """Remove a job, and return whether that has happened."""
    if len(job_id) > _MAX_ID_BYTES:
        return False
    first = queue.first_keys(job_id)
    job: JobKeys | None = first if first.id == job_id else None
    while job:
        outcome = await kv.txn([If.exists(job.job)], [build_cancel(job)])
        if outcome:
            return is_cancelled(outcome.results[0])
        with suppress(Compacted):
            job = await locate_job(kv, queue, job_id, outcome.store_revision)
            if not job and first.name:
                await _free_name(kv, first.name, outcome.store_revision)
    return False


def build_cancel(job: JobKeys) -> Do:
    """Return an operation that deletes a job's keys unless it is running. See `is_cancelled`."""
    keys = (job.claim, job.job, job.attempts, job.name, job.reason)
    deletes = [Do.delete(key) for key in keys if key]
    if_waiting = Do.txn([If.value(job.claim) == WAITING_CLAIM], deletes)
    return Do.txn([If.lease(job.claim) == 0], deletes, [if_waiting])


def is_cancelled(outcome: Outcome) -> bool:
    """Return whether the operation from `build_cancel` has deleted the job's keys."""
    return bool(outcome or outcome.results[0])


async def locate_job(
    kv: AsyncClient, queue: QueueKeys, job_id: bytes, revision: int
) -> JobKeys | None:
    """Search the keys of all lanes for a job that may have moved."""
    for lane in reversed(queue.lanes):
        items = kv.list(lane, revision=revision, keys_only=True, consistency="linearizable")
        async for item in items:
            if item.key.endswith(job_id) and (job := queue.find_job(item.key)) and job.id == job_id:
                return job
    return None


async def _free_name(kv: AsyncClient, name: bytes, revision: int) -> None:
    """Delete a name whose job did not exist at a revision, because it was deleted by hand."""
    await kv.txn([If.exists(name), If.mod_revision(name) < revision + 1], [Do.delete(name)])
