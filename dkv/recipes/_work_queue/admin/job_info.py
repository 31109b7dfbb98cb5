"""`JobInfo`, and how it follows from a job's keys."""

from datetime import datetime
from typing import Literal

from msgspec import Struct

from dkv._unix_time import from_unix_ms
from dkv.client import Item
from dkv.recipes._base import to_text
from dkv.recipes._work_queue.admin.view import seconds_since
from dkv.recipes._work_queue.dead_letters import parse_reason
from dkv.recipes._work_queue.keys import MAX_DUE_MS, WAITING_CLAIM, JobKeys, QueueKeys
from dkv.recipes._work_queue.reason import INTERRUPTED, Reason

JobState = Literal["running", "waiting", "delayed", "dead"]


class JobInfo(Struct, frozen=True):
    """A job or a dead letter, as `WorkQueue.list` and `get` show it.

    A failure at the storage quota is not recorded, so an earlier error may stay in its place.

    Attributes:
        id: The job's id.
        state: "running", "waiting", "delayed" or "dead".
        attempts: How many attempts have failed, or None if a dead letter does not tell. Crashes
            are included once the job has failed in another way, or is dead.
        time: When it has started, has begun to wait, is due, or has become a dead letter. It is
            None for a delayed retry whose due time is not stored.
        host: The host name and process id of the worker that runs it, or else of the one on which
            it has last failed. It is empty if that is not known.
        error: Why its last attempt has failed: the type of the exception, "interrupted" if its
            worker has died, "retry called" or "fail called". Under `dkvctl queue work`, it can
            also be "time limit exceeded", "killed by SIGNAL" or "exited with code N". It is empty
            if none has failed, or if the reason is not recorded.
        location: The file, line and function that raised that exception, or that called the
            library which did. It may be empty.
        is_unmarked: Whether this dead letter may be another queue's, because it is in a custom
            dead-letter queue, and does not tell where it comes from.
        value: The job's value, if that was asked for.
        duration: Seconds for which a running job has run, or None in any other state.
    """

    id: str
    state: JobState
    attempts: int | None
    time: datetime | None
    host: str = ""
    error: str = ""
    location: str = ""
    is_unmarked: bool = False
    value: bytes | None = None
    duration: float | None = None


def describe_job(
    job: JobKeys, item: Item | None, claim: Item | None, stored_reason: Item | None, now_ms: int
) -> JobInfo:
    """Describe a job that is not dead, given its keys with all their metadata.

    `item` holds its value. It may be None if the claim has a lease.
    """
    reason = Reason(INTERRUPTED) if claim and not claim.lease else _decode(stored_reason)
    state: JobState = "delayed"
    host = reason.host
    time = duration = None
    if not claim or not claim.lease:
        assert item
        state = "delayed" if (job.due_ms or 0) > now_ms else "waiting"
        time = from_unix_ms(waiting_since_ms(job, item))
    elif claim.value != WAITING_CLAIM:
        state = "running"
        host = to_text(claim.value or b"")
        time = from_unix_ms(claim.timestamp_ms)
        duration = seconds_since(claim.timestamp_ms, now_ms)
    return JobInfo(
        to_text(job.id),
        state,
        job.earlier_failures,
        time,
        host,
        reason.error,
        reason.location,
        value=item.value if item else None,
        duration=duration,
    )


def describe_letter(
    queue: QueueKeys, letter: JobKeys, item: Item, stored_reason: Item | None
) -> JobInfo:
    """Describe a dead letter of `queue`. The items are as in `describe_job`."""
    reason = _decode(stored_reason)
    return JobInfo(
        to_text(letter.id),
        "dead",
        letter.dead_attempts,
        # Any time zone must be able to show the time of a damaged reason.
        from_unix_ms(min(max(reason.time_ms or item.timestamp_ms, 0), MAX_DUE_MS)),
        reason.host,
        reason.error,
        reason.location,
        is_unmarked=queue.owns(letter) is None,
        value=item.value,
    )


def waiting_since_ms(job: JobKeys, item: Item) -> int:
    """Return the Unix time from which a job has been waiting, or will be."""
    return job.due_ms or item.timestamp_ms


def _decode(stored_reason: Item | None) -> Reason:
    return parse_reason(stored_reason.value or b"") if stored_reason else Reason()
