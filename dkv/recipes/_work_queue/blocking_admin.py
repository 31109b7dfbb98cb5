"""`QueueAdmin`: the methods of `WorkQueue` for operators."""

import builtins
from functools import partial

from dkv import lowlevel
from dkv.client import Client
from dkv.lowlevel import BackgroundRunner
from dkv.recipes._base import Key
from dkv.recipes._work_queue.admin import DEFAULT_LIMIT, AsyncQueueAdmin
from dkv.recipes._work_queue.listing import JobInfo, JobState
from dkv.recipes._work_queue.status import QueueStatus


class QueueAdmin:
    """The base class of `WorkQueue`."""

    _background: BackgroundRunner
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
        return background.run(AsyncQueueAdmin.find, background.kv, prefix)

    def status(self) -> QueueStatus:
        """Count the jobs in each state. The time that this takes does not grow with the backlog.

        Returns:
            The status. A name without keys gives that of an empty queue.
        """
        return self._background.run(self._inner.status)

    def list(
        self, state: JobState | None = None, *, limit: int = DEFAULT_LIMIT, values: bool = False
    ) -> builtins.list[JobInfo]:
        """List jobs, as of one revision.

        Args:
            state: "running", "waiting", "delayed" or "dead". Default: the first three, in turn.
            limit: The maximum number of jobs.
            values: Whether to read their values.

        Returns:
            The first jobs in order of their `time`, or the latest dead letters, newest first.

        Raises:
            Invalid: `state` or `limit` is out of range.
        """
        return self._background.run(partial(self._inner.list, state, limit=limit, values=values))
