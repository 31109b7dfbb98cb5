"""Builds the operation that adds an existing job to the back of a queue."""

from collections.abc import Mapping, Sequence

from dkv import lowlevel
from dkv.client import Do
from dkv.recipes._work_queue.keys import JobKeys, QueueKeys


def build_append(
    job: JobKeys, value: bytes, also: Sequence[Do] = (), otherwise: Sequence[Do] = ()
) -> Do:
    """Return an operation that adds a job behind all others, and ahead of later puts.

    Args:
        job: The job's queue, lane, id and count of failures. The cluster assigns its position,
            except that a delayed job keeps its own. A unique job reserves its name, which needs
            feature level 7, unless it is a dead letter.
        value: The job's value.
        also: Operations to execute only if the job is added.
        otherwise: Operations to execute only if it is not.

    Returns:
        An operation whose result is False if another job holds the name, and otherwise True.
    """
    if job.due_ms is None:
        put = Do.put(job.lane, value, sequential=True, suffix=job.position_suffix)
    else:
        put = Do.put(job.job, value)
    if job.lane == job.queue.jobs or not (name := job.name):
        return lowlevel.map_result(Do.txn(then=[put, *also]), bool)
    holders = name[: name.rindex(b"/") + 1]
    is_free = lowlevel.if_present(holders, is_prefix=True) == 0
    return lowlevel.map_result(Do.txn([is_free], [Do.put(name, b""), put, *also], otherwise), bool)


def place_imported(job: JobKeys, crashes: int, origins: Mapping[bytes, QueueKeys]) -> JobKeys:
    """Return the keys with which `build_append` adds a job from an export.

    Args:
        job: The job's exported position, in the queue that receives it.
        crashes: How often it has crashed there. These become failures, because the job cannot get
            an attempts key before its new position is known.
        origins: The queues that dead letters now belong to, by their exported `dead_origin`.
    """
    if (attempts := job.dead_attempts) is not None:
        origin = origins.get(job.dead_origin)
        if origin is None:
            return job
        return JobKeys(origin, origin.jobs, job.id).as_dead_letter(job.queue, 0, attempts)
    if not crashes:
        return job
    failures = job.earlier_failures + crashes
    moved = job.delayed_until(job.due_ms, failures) if job.due_ms else job.at_back(0, failures)
    return JobKeys(job.queue, job.lane, moved.position)
