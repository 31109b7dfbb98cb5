"""Methods of `WorkQueue`. Do not edit: `make regenerate` generates them from `methods.py`."""

# ruff: noqa: I001

from dkv import lowlevel
from dkv._limits import INT_MAX
from dkv._pause import Pause
from dkv.client import Client
from dkv.recipes._base import Key
from dkv.recipes._work_queue.admin.bulk import JobReport
from dkv.recipes._work_queue.admin.check import DEFAULT_MAX_AGE_S
from dkv.recipes._work_queue.admin.check import DEFAULT_MAX_DURATION_S
from dkv.recipes._work_queue.admin.check import QueueHealth
from dkv.recipes._work_queue.admin.job_info import JobInfo
from dkv.recipes._work_queue.admin.listing import JobSelection
from dkv.recipes._work_queue.admin.methods import AsyncQueueAdmin
from dkv.recipes._work_queue.admin.methods import DEFAULT_LIMIT
from dkv.recipes._work_queue.admin.status import QueueStatus
from functools import partial
import builtins


class QueueAdmin:
    """The base class of `WorkQueue`."""

    _background: lowlevel.BackgroundRunner
    _inner: AsyncQueueAdmin

    @staticmethod
    def find(kv: Client, prefix: Key = "") -> builtins.list[QueueStatus]:
        """Find the queues below a prefix. This skips over their jobs, but lists all other keys.

        Args:
            kv: The client.
            prefix: A path, with or without its last "/". A queue of that name is found too.

        Returns:
            The status of each queue that `exists`, sorted by name. A default dead-letter queue
            counts as part of its queue.
        """
        background = lowlevel.background_runner(kv)
        return background.run(partial(AsyncQueueAdmin.find, background.kv, prefix))

    def status(self) -> QueueStatus:
        """Count the jobs in each state. The time that this takes does not grow with the backlog.

        The exception is a queue with tasks of Django that its workers cannot load, which the node
        has to search for.

        Returns:
            The status. A name without keys gives that of an empty queue.
        """
        return self._background.run(partial(self._inner.status))

    def list(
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
        return self._background.run(partial(self._inner.list, state, limit=limit, values=values))

    def get(self, job_id: str, *, values: bool = False) -> JobInfo | None:
        """Look a job up by its id, in any state, as of one revision.

        A job that has never failed is read directly. For any other, or one that is gone, the node
        searches the keys of the queue and of its dead letters.

        Args:
            job_id: The id that `put` returned.
            values: Whether to read its value.

        Returns:
            The job or its dead letter, or None if it has finished, was cancelled or never existed.
        """
        return self._background.run(partial(self._inner.get, job_id, values=values))

    def retry(self, *job_ids: str, all: bool = False) -> JobReport:  # noqa: A002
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
        return self._background.run(partial(self._inner.retry, *job_ids, all=all))

    def cancel(self, job_id: str, *, dead: bool = False, running: bool = False) -> bool:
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
        return self._background.run(partial(self._inner.cancel, job_id, dead=dead, running=running))

    def cancel_many(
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
        return self._background.run(
            partial(
                self._inner.cancel_many,
                *job_ids,
                dead=dead,
                running=running,
                all=all,
                until_revision=until_revision,
            )
        )

    def pause(self, duration: float | None = None, *, allow_missing: bool = False) -> Pause:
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
        return self._background.run(
            partial(self._inner.pause, duration, allow_missing=allow_missing)
        )

    def resume(self) -> bool:
        """End the pause.

        Returns:
            Whether the queue was paused.
        """
        return self._background.run(partial(self._inner.resume))

    def check(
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
        return self._background.run(
            partial(
                self._inner.check,
                max_age=max_age,
                max_duration=max_duration,
                allow_missing=allow_missing,
            )
        )
