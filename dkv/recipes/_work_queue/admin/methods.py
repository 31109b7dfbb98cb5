"""`AsyncQueueAdmin`: the methods of `AsyncWorkQueue` for operators."""

import builtins
from collections.abc import Sequence

from dkv._compat import timers
from dkv._errors import before_write
from dkv._limits import INT_MAX
from dkv._pause import Pause
from dkv.client import AsyncClient, Code, Invalid
from dkv.recipes._base import Key, read_now, to_bytes
from dkv.recipes._checks import check_count, check_seconds
from dkv.recipes._work_queue.admin.bulk import JobReport
from dkv.recipes._work_queue.admin.cancel import cancel_jobs
from dkv.recipes._work_queue.admin.check import (
    DEFAULT_MAX_AGE_S,
    DEFAULT_MAX_DURATION_S,
    MISSING_ADVICE,
    QueueHealth,
    find_problems,
)
from dkv.recipes._work_queue.admin.job_info import JobInfo
from dkv.recipes._work_queue.admin.listing import JobSelection, list_jobs
from dkv.recipes._work_queue.admin.lookup import get_job
from dkv.recipes._work_queue.admin.pause import pause_queue, resume_queue
from dkv.recipes._work_queue.admin.search import find_queues
from dkv.recipes._work_queue.admin.status import QueueStatus, read_status
from dkv.recipes._work_queue.admin.triage import Triage
from dkv.recipes._work_queue.keys import QueueKeys

DEFAULT_LIMIT = 100
# Between its last job and its turn as an idle worker, a worker briefly has no key.
_SECOND_LOOK_DELAY_S = 0.5


class QueueNotFound(Invalid):
    """A queue has no job, dead letter, pause or waiting worker, so its name may be misspelled."""


class AsyncQueueAdmin:
    """The base class of `AsyncWorkQueue`.

    Args:
        kv: The client.
        keys: The queue's keys.
        dead_letter_keys: Those of the dead-letter queue that the object was given.
    """

    def __init__(self, kv: AsyncClient, keys: QueueKeys, dead_letter_keys: QueueKeys) -> None:
        self._kv = kv
        self._keys = keys
        self._dead_letter_keys = dead_letter_keys

    @staticmethod
    async def find(kv: AsyncClient, prefix: Key = "") -> builtins.list[QueueStatus]:
        """Find the queues below a prefix. This skips over their jobs, but lists all other keys.

        Args:
            kv: The client.
            prefix: A path, with or without its last "/". A queue of that name is found too.

        Returns:
            The status of each queue that `exists`, sorted by name. A default dead-letter queue
            counts as part of its queue.
        """
        if not isinstance(kv, AsyncClient):
            raise TypeError(f"`kv` must be an AsyncClient, not {type(kv).__name__}")
        return await find_queues(kv, prefix)

    async def status(self) -> QueueStatus:
        """Count the jobs in each state. The time that this takes does not grow with the backlog.

        The exception is a queue with tasks of Django that its workers cannot load, which the node
        has to search for.

        Returns:
            The status. A name without keys gives that of an empty queue.
        """
        return await read_status(self._kv, self._keys, self._dead_letter_keys)

    async def list(
        self, state: JobSelection | None = None, *, limit: int = DEFAULT_LIMIT, values: bool = False
    ) -> builtins.list[JobInfo]:
        """List jobs, as of one revision.

        Args:
            state: "running", "waiting", "delayed" or "dead". Default: the first three, in turn.
                "failing" selects those among them that have an error on record.
            limit: The maximum number of jobs.
            values: Whether to read their values.

        Returns:
            The first jobs in order of their `time`, or the latest dead letters, newest first.
            Failing jobs are in the order of their ids.

        Raises:
            Invalid: `state` or `limit` is out of range.
        """
        return await list_jobs(
            self._kv, self._keys, self._dead_letter_keys, state, limit, values=values
        )

    async def get(self, job_id: str, *, values: bool = False) -> JobInfo | None:
        """Look a job up by its id, in any state, as of one revision.

        A job that has never failed is read directly. For any other, or one that is gone, the node
        searches the keys of the queue and of its dead letters.

        Args:
            job_id: The id that `put` returned.
            values: Whether to read its value.

        Returns:
            The job or its dead letter, or None if it has finished, was cancelled or never existed.
        """
        return await get_job(
            self._kv, self._keys, self._dead_letter_keys, to_bytes(job_id), values=values
        )

    async def retry(self, *job_ids: str, all: bool = False) -> JobReport:  # noqa: A002
        """Move dead letters to the back of the queue, with their ids and no failed attempts.

        Each letter moves atomically. One that is claimed stays, and so does a unique job whose
        name another job has.

        Args:
            *job_ids: The letters' ids. They are found in any of this queue's dead-letter queues,
                whichever queue they come from.
            all: Instead, retry all that this queue has when the call begins.

        Returns:
            How many were retried, and why the others were not.

        Raises:
            Invalid: Both `job_ids` and `all` are given.
            Uncertain: Only some may have been retried. It is safe to repeat the call.
        """
        return await self._triage(job_ids, all=all, retries=True)

    async def cancel(self, job_id: str, *, dead: bool = False, running: bool = False) -> bool:
        """Remove a job that is waiting or delayed. It is found as by `get`.

        Args:
            job_id: The id that `put` returned.
            dead: Delete the dead letter with this id instead.
            running: Remove it even if a worker holds it. That worker then loses its claim, and can
                neither acknowledge nor retry the job.

        Returns:
            True if the job was removed, and will not start again. False if it is gone, or if it is
            running and was left alone.

        Raises:
            Uncertain: The job may have been removed.
        """
        return bool(await self.cancel_many(job_id, dead=dead, running=running))

    async def cancel_many(
        self,
        *job_ids: str,
        dead: bool = False,
        running: bool = False,
        all: bool = False,  # noqa: A002
        until_revision: int = INT_MAX,
    ) -> JobReport:
        """Do what `cancel` does for any number of jobs, in batches.

        Args:
            *job_ids: The jobs' ids.
            dead: Delete dead letters instead. They are selected as by `retry`.
            running: Remove even those that workers hold.
            all: With `dead`, delete all that this queue has when the call begins.
            until_revision: With `all`, keep the letters that have arrived after this revision, such
                as the `store_revision` of a `status`.

        Returns:
            How many were removed, and why the others were not.

        Raises:
            Invalid: `all` is given with `job_ids`, or an argument lacks the one that it needs.
            Uncertain: Only some may have been removed. It is safe to repeat the call.
        """
        check_count("until_revision", until_revision)
        if until_revision != INT_MAX and not all:
            raise Invalid(Code.BAD_REQUEST, "`until_revision` needs `all=True`")
        if dead:
            return await self._triage(
                job_ids, all=all, retries=False, running=running, until_revision=until_revision
            )
        if all:
            raise Invalid(Code.BAD_REQUEST, "`all` selects only dead letters; add `dead=True`")
        return await cancel_jobs(self._kv, self._keys, map(to_bytes, job_ids), running=running)

    async def pause(self, duration: float | None = None, *, allow_missing: bool = False) -> Pause:
        """Let no worker take a job. Running jobs continue, and `put` still works.

        If the queue is already paused, this replaces the end and the author of that pause.

        Args:
            duration: Seconds until the pause ends by itself. Default: it lasts until `resume`.
            allow_missing: Pause even a queue that has neither jobs nor workers.

        Returns:
            The pause.

        Raises:
            QueueNotFound: The queue has neither jobs nor workers.
            Invalid: `duration` is not positive, or the cluster is below feature level 7.
        """
        with before_write():
            if not allow_missing and not (await self._read_settled_status()).exists:
                message = f"queue {self._keys.name!r} has neither jobs nor workers"
                raise QueueNotFound(Code.BAD_REQUEST, f"{message}; {MISSING_ADVICE}")
            return await pause_queue(self._kv, self._keys, duration)

    async def resume(self) -> bool:
        """End the pause.

        Returns:
            Whether the queue was paused.
        """
        with before_write():
            return await resume_queue(self._kv, self._keys)

    async def check(
        self,
        *,
        max_age: float = DEFAULT_MAX_AGE_S,
        max_duration: float | None = DEFAULT_MAX_DURATION_S,
        allow_missing: bool = False,
    ) -> QueueHealth:
        """Check the queue, for monitoring.

        It fails if it has dead letters, a job that cannot move to the dead-letter queue, a hung
        job, an old waiting job, a pause without an end, or a dead-letter queue that this client may
        not read.

        Args:
            max_age: Seconds for which a job may wait. No job is old during a pause, nor for this
                long after it.
            max_duration: Seconds for which a job may run, or None for no limit.
            allow_missing: Accept a queue that has neither jobs nor workers. Otherwise that fails,
                because the name may be misspelled.

        Returns:
            The status and its problems. The result is true if there are none.

        Raises:
            Invalid: `max_age` or `max_duration` is negative.
        """
        check_seconds("max_age", max_age)
        if max_duration is not None:
            check_seconds("max_duration", max_duration)
        status = await (self.status() if allow_missing else self._read_settled_status())
        now = read_now(self._kv)
        problems = find_problems(status, now, max_age, max_duration, allow_missing=allow_missing)
        return QueueHealth(status, tuple(problems))

    async def _read_settled_status(self) -> QueueStatus:
        """Read the status, and once more if the queue seems not to exist."""
        if (status := await self.status()).exists:
            return status
        await timers.sleep(_SECOND_LOOK_DELAY_S)
        return await self.status()

    async def _triage(
        self,
        job_ids: Sequence[str],
        *,
        all: bool,  # noqa: A002
        retries: bool,
        running: bool = False,
        until_revision: int = INT_MAX,
    ) -> JobReport:
        if job_ids and all:
            raise Invalid(Code.BAD_REQUEST, "pass either ids or `all=True`, not both")
        triage = Triage(
            self._kv, self._keys, self._dead_letter_keys, retries=retries, running=running
        )
        with before_write():
            return await triage.run(None if all else map(to_bytes, job_ids), until_revision)
