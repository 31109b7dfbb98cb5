"""The option and the result of importing jobs, which every import needs.

The other `queue_` modules load `dkv.recipes`, which is slow, so an import loads them on demand.
"""

from enum import StrEnum


class DoubtfulJobs(StrEnum):
    """What to do with jobs that an import of another export may have added.

    `SKIP` also leaves out an old job that the earlier import never added, such as a dead letter
    that has been retried since, or a job that an unfinished import had not reached.
    """

    SKIP = "skip"
    ADD = "add"


class JobCounts:
    """What has become of the jobs of all queues. The JSON output has them in `jobs`, not in `put`.

    Attributes:
        added: The number of jobs that were appended, or would be in a dry run.
        known: The number that a queue has, or has had from an earlier import.
        doubtful: The number that `DoubtfulJobs.SKIP` has left out.
        uncertain: The keys, as in the source, of jobs whose write has an unknown outcome.
    """

    def __init__(self) -> None:
        self.added = 0
        self.known = 0
        self.doubtful = 0
        self.uncertain: list[bytes] = []
