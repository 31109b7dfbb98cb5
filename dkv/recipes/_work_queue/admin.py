"""`AsyncQueueAdmin`: the methods of `AsyncWorkQueue` for operators."""

import builtins

from dkv.client import AsyncClient
from dkv.recipes._base import Key
from dkv.recipes._work_queue.keys import QueueKeys
from dkv.recipes._work_queue.listing import JobInfo, JobState, list_jobs
from dkv.recipes._work_queue.search import find_queues
from dkv.recipes._work_queue.status import QueueStatus, read_status

DEFAULT_LIMIT = 100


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

        Returns:
            The status. A name without keys gives that of an empty queue.
        """
        return await read_status(self._kv, self._keys, self._dead_letter_keys)

    async def list(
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
        return await list_jobs(
            self._kv, self._keys, self._dead_letter_keys, state, limit, values=values
        )
