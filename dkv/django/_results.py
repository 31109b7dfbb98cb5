"""Stores what a finished task has returned, and finds out what has become of any task.

Only an acknowledged job has a result's key. The queue itself knows a task that waits, runs or is a
dead letter, so an operator's retry or cancel leaves no stale result behind.

At the storage quota, workers claim jobs in a margin, which results must leave free. A result is
therefore written such that the quota rejects it, and its job is then acknowledged without it:

- The condition is in a nested transaction. A conditional write of a leased key would be a claim.
- The result is larger than all that the acknowledgement deletes. Otherwise the write would be
  accepted as one that adds nothing, and the result would inherit the claim's part of the margin.
"""

import asyncio
import json
from collections.abc import Sequence
from typing import Any, NamedTuple

import msgspec
from msgspec import Struct

from dkv import lowlevel
from dkv._limits import MAX_IMPLICIT_KEY_BYTES
from dkv.client import AsyncClient, Client, Code, Do, Rejected, Uncertain
from dkv.django._call import TaskCall, UnixTime, parse_call
from dkv.recipes import AsyncJob, JobInfo, WorkQueue
from dkv.recipes._base import TRANSIENT_ERRORS, RetryPause, is_out_of_space, logger, to_bytes
from dkv.recipes._work_queue.keys import QueueKeys
from dkv.recipes._work_queue.worker.claim import Claim

# A lease takes results for this part of `keep_results`, and outlasts it by as much.
_WINDOW_SHARE = 0.1
_MIN_WINDOW_S = 1.0
_MAX_LEASE_KEYS = 1_000  # One log entry deletes them all.
_KEY_OVERHEAD_BYTES = 512  # What the quota counts for a key, besides its name and value.
_MAX_REASON_BYTES = 2_048
_MAX_ID_LENGTH = 63  # This is Django's limit.


class TaskEnding(Struct, frozen=True):
    """How the last attempt of an acknowledged job went.

    Attributes:
        attempts: The number of that attempt.
        worker: The host name and process id of its worker.
        started_at: When it began.
        finished_at: When it ended.
        value: What the task has returned.
        is_value_lost: Whether that was too large to keep.
        error: The type of the exception, if the value could not be turned into JSON.
    """

    attempts: int
    worker: str
    started_at: UnixTime
    finished_at: UnixTime
    value: Any = None
    is_value_lost: bool = False
    error: str | None = None


class _StoredResult(Struct):
    """The value of a result's key."""

    call: TaskCall
    ending: TaskEnding


class FoundTask(NamedTuple):
    """A task's job, or its result.

    Attributes:
        queue: The name of its work queue.
        call: The task and its arguments.
        state: The job, or how it has ended.
    """

    queue: str
    call: TaskCall
    state: JobInfo | TaskEnding


class ResultWriter:
    """Acknowledges the jobs of one worker together with their results, which share leases.

    Args:
        keep_s: The seconds for which each result is kept, at least.
    """

    def __init__(self, keep_s: float) -> None:
        self._keep_s = keep_s
        self._window_s = max(keep_s * _WINDOW_SHARE, _MIN_WINDOW_S)
        self._lock = asyncio.Lock()
        self._lease = 0
        self._closes_at = 0.0
        self._room_bytes = 0

    async def acknowledge(
        self, kv: AsyncClient, job: AsyncJob, claim: Claim, endings: Sequence[bytes]
    ) -> None:
        """Acknowledge a job with the first encoded `TaskEnding` that fits, or else with none.

        Raises:
            LeaseLost: As for `AsyncJob.ack`.
            Uncertain: As for `AsyncJob.ack`.
        """
        # The backend makes no unique jobs, whose acknowledgement takes further operations.
        for ending in () if claim.keys.name else endings:
            try:
                await self._commit(kv, claim, _build_record(kv, claim, ending))
                break
            except Rejected as error:
                logger.warning("cannot keep the result of %s: %s", claim.keys.description, error)
                if error.code is not Code.TOO_LARGE:
                    break
        # If the job is still there, this removes it. It also finds out an unknown outcome.
        await job.ack()

    async def _commit(self, kv: AsyncClient, claim: Claim, record: bytes) -> None:
        """Send the acknowledgement until it has an outcome, or the claim has ended."""
        key = claim.keys.queue.results + claim.keys.id
        pause = RetryPause(kv, f"acknowledge {claim.keys.description}")
        while claim.remaining:
            lease = 0
            try:
                lease = await self._reserve(kv, key)
                await _send(kv, claim, Do.put(key, record, lease=lease))
            except TRANSIENT_ERRORS as error:
                if is_out_of_space(error):
                    raise
                await pause.after(error)
            except Rejected as error:
                if error.code is not Code.LEASE_NOT_FOUND:
                    raise
                if lease == self._lease:  # Somebody has revoked it.
                    self._room_bytes = 0
            else:
                pause.record_success()
                return

    async def _reserve(self, kv: AsyncClient, key: bytes) -> int:
        """Return a lease that has room for a key, and lasts long enough."""
        size = max(len(key), MAX_IMPLICIT_KEY_BYTES // _MAX_LEASE_KEYS)
        async with self._lock:
            now = lowlevel.current_time(kv)
            if size > self._room_bytes or now >= self._closes_at:
                self._lease = await kv.lease_grant(self._keep_s + self._window_s)
                self._closes_at = now + self._window_s
                self._room_bytes = MAX_IMPLICIT_KEY_BYTES
            self._room_bytes -= size
            return self._lease


def _build_record(kv: AsyncClient, claim: Claim, ending: bytes) -> bytes:
    """Return a `_StoredResult`, padded to outweigh the keys that the acknowledgement deletes."""
    keys = claim.keys
    value_bytes = {keys.job: len(claim.value), keys.reason: _MAX_REASON_BYTES}
    marker_bytes = len(to_bytes(lowlevel.default_lock_value(kv)))
    freed_bytes = sum(
        _KEY_OVERHEAD_BYTES + len(key) + value_bytes.get(key, marker_bytes)
        for key in keys.in_order_of_ack(has_attempts=claim.was_interrupted)
    )
    record = b'{"call":%b,"ending":%b}' % (claim.value, ending)
    return record.ljust(freed_bytes - _KEY_OVERHEAD_BYTES)


async def _send(kv: AsyncClient, claim: Claim, put: Do) -> None:
    claim.mark_ending()
    try:
        outcome = await kv.txn(then=[Do.txn([claim.held], [put, *claim.build_removal()])])
    except Uncertain, asyncio.CancelledError:
        claim.mark_in_doubt()
        raise
    if outcome.results[0]:
        claim.mark_acknowledged()


def find_task(kv: Client, queues: Sequence[str], job_id: str) -> FoundTask | None:
    """Look for a task's result or job in some work queues."""
    is_id = isinstance(job_id, str) and job_id.isascii() and len(job_id) <= _MAX_ID_LENGTH
    if not is_id or not job_id:
        return None
    layouts = [QueueKeys(name) for name in queues]
    if found := _read_result(kv, layouts, job_id.encode()):
        return found
    for layout in _sort_by_likelihood(kv, layouts, job_id.encode()):
        if job := WorkQueue(kv, layout.name).get(job_id, values=True):
            call = parse_call(job.value or b"")
            return FoundTask(layout.name, call, job) if call else None
    # The job may have finished meanwhile.
    return _read_result(kv, layouts, job_id.encode())


def _sort_by_likelihood(kv: Client, queues: list[QueueKeys], job_id: bytes) -> list[QueueKeys]:
    """Put a queue first if the job has not moved in it. Only a search can rule out the others."""
    if len(queues) == 1:
        return queues
    with kv.pipeline() as pipeline:
        reads = {queue: pipeline.get(queue.first_keys(job_id).job) for queue in queues}
    return sorted(queues, key=lambda queue: reads[queue].result() is None)


def _read_result(kv: Client, queues: list[QueueKeys], job_id: bytes) -> FoundTask | None:
    with kv.pipeline() as pipeline:
        reads = {queue.name: pipeline.get(queue.results + job_id) for queue in queues}
    for name, read in reads.items():
        if item := read.result():
            record = msgspec.convert(json.loads(item.text), _StoredResult)
            return FoundTask(name, record.call, record.ending)
    return None
