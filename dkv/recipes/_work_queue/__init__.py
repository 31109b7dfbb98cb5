"""A FIFO work queue with at-least-once delivery.

    queue = AsyncWorkQueue(kv, "emails")
    await queue.put("ada@example.com")

    async with await queue.claim() as job:
        await send_email(job.text)

A job's key stays in place until the job is acknowledged. A worker claims it by letting the cluster
create a second key with a lease, so the job becomes available again by itself if the worker dies.

    State    Its keys                            Leaves it by        For
    delayed  in `.delayed/`, not yet due         its due time        waiting
    waiting  in a lane, with no leased claim     a worker's `take`   running
    running  with a leased claim                 `ack`               gone
                                                 `retry`             delayed or waiting
                                                 `fail`, or `retry`  dead
                                                 with no attempt left
                                                 `release`           waiting
                                                 the lease's end     waiting, as interrupted
    dead     in a lane of a dead-letter queue    an operator's retry waiting

An operator's `cancel` leads from any state to gone. Each transition is one transaction.

    keys           the layout of a queue's keys
    queue          the methods of producers and workers; blocking has those for `Client`
    producer       the operation that adds a job
    retry_policy   backoff, and the limit on attempts
    reason         why a job has failed
    dead_letters   what workers record about a failed job
    feature_level  failing clearly on a cluster that is too old
    worker/        claiming and running jobs
    processes/     the worker that runs jobs in child processes
    admin/         the methods of operators

Besides the public classes, the services and the CLI use only the names below, and the process
worker's `options` and `run`.
"""

from dkv.recipes._work_queue.admin.append import build_append, place_imported
from dkv.recipes._work_queue.admin.check import DEFAULT_MAX_AGE_S, DEFAULT_MAX_DURATION_S
from dkv.recipes._work_queue.admin.check import find_problems as find_queue_problems
from dkv.recipes._work_queue.admin.failures import Failure, sample_failures
from dkv.recipes._work_queue.admin.listing import list_jobs
from dkv.recipes._work_queue.admin.methods import DEFAULT_LIMIT
from dkv.recipes._work_queue.admin.search import QueueScan
from dkv.recipes._work_queue.admin.status import read_status
from dkv.recipes._work_queue.feature_level import explain_level, require_level
from dkv.recipes._work_queue.keys import (
    JobKeys,
    QueueKeys,
    hash_name,
    parse_crashes,
    parse_due,
)

__all__ = [
    "DEFAULT_LIMIT",
    "DEFAULT_MAX_AGE_S",
    "DEFAULT_MAX_DURATION_S",
    "Failure",
    "JobKeys",
    "QueueKeys",
    "QueueScan",
    "build_append",
    "explain_level",
    "find_queue_problems",
    "hash_name",
    "list_jobs",
    "parse_crashes",
    "parse_due",
    "place_imported",
    "read_status",
    "require_level",
    "sample_failures",
]
