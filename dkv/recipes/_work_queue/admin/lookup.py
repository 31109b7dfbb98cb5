"""Reads one job by its id, in whichever state it is."""

from contextlib import suppress

from dkv.client import AsyncClient, Compacted, Do, Item
from dkv.lowlevel import KeyRange
from dkv.recipes._base import read_now_ms
from dkv.recipes._work_queue.admin.job_info import JobInfo, describe_job, describe_letter
from dkv.recipes._work_queue.admin.locate import could_be_id, locate_jobs
from dkv.recipes._work_queue.admin.view import first_page, parse_dead_letter_queues
from dkv.recipes._work_queue.keys import JobKeys, QueueKeys


async def get_job(
    kv: AsyncClient, queue: QueueKeys, dead_letters: QueueKeys, job_id: bytes, *, values: bool
) -> JobInfo | None:
    """Look at the job's first position, then in the lanes, and then among the dead letters.

    All reads have one revision, so a job that moves meanwhile is not missed.
    """
    while could_be_id(job_id):
        with suppress(Compacted):
            return await _get_job(kv, queue, dead_letters, job_id, values=values)
    return None


async def _get_job(
    kv: AsyncClient, queue: QueueKeys, dead_letters: QueueKeys, job_id: bytes, *, values: bool
) -> JobInfo | None:
    first = queue.first_keys(job_id)
    reads = [Do.list(queue.dead_letter_names), Do.get(first.claim), _read_value(first, values)]
    outcome = await kv.txn(then=reads, consistency="linearizable")
    names, claim, page = outcome.results
    if page.items:
        return describe_job(first, page.items[0], claim, None, read_now_ms(kv))
    revision = outcome.store_revision
    for keys in queue, *parse_dead_letter_queues(queue, dead_letters, names.items):
        job = (await locate_jobs(kv, keys, [job_id], revision)).get(job_id)
        if job and keys is queue:
            return describe_job(job, *await _read_job(kv, job, revision, values), read_now_ms(kv))
        if job and queue.owns(job) is not False:
            item, _claim, reason = await _read_job(kv, job, revision, values)
            return describe_letter(queue, job, item, reason)
    return None


async def _read_job(
    kv: AsyncClient, job: JobKeys, revision: int, values: bool
) -> tuple[Item, Item | None, Item | None]:
    """Return the keys of a job's value, its claim and its reason."""
    reads = [Do.get(key, revision=revision) for key in (job.claim, job.queue.reasons + job.id)]
    reads.append(_read_value(job, values, revision))
    claim, reason, page = (await kv.txn(then=reads, consistency="linearizable")).results
    return page.items[0], claim, reason


def _read_value(job: JobKeys, values: bool, revision: int | None = None) -> Do:
    span = KeyRange.only(job.job)
    return first_page(span, keys_only=not values, full=True, revision=revision)
