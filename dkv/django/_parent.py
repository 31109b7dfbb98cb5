"""What the worker's parent does for a child, because it holds the claim.

The queues have no limit on attempts. Only a child knows a task's own, and sends it along.
"""

from typing import NamedTuple
from weakref import WeakSet

from msgspec.structs import replace

from dkv import lowlevel
from dkv.client import AsyncClient
from dkv.django._results import ResultWriter
from dkv.recipes import AsyncJob
from dkv.recipes._work_queue.reason import Reason
from dkv.recipes._work_queue.worker.claim import Claim

NO_ATTEMPT_LEFT = "no attempt left"
# A postponed job has no count of tries to double its delay by, so it waits for a part of its age.
_DELAY_SHARE = 0.1
_MIN_DELAY_S = 1.0


class WorkerSettings(NamedTuple):
    """What a child needs to know of the command.

    Attributes:
        alias: The name of the backend in TASKS.
        max_attempts: The limit for a task that has none of its own. None stands for no limit.
        worker: The host name and process id of the parent.
        time_limit: The seconds for a task that has no limit of its own.
    """

    alias: str
    max_attempts: int | None
    worker: str
    time_limit: float | None = None


class GetSettings(NamedTuple):
    """Asks for the `WorkerSettings`."""


class SetImporting(NamedTuple):
    """Says that the child starts to import the job's task, or has ended that."""

    is_importing: bool


class WasImporting(NamedTuple):
    """Asks whether the job's last child has died during that import."""


class Finish(NamedTuple):
    """Acknowledges the job.

    Attributes:
        endings: Encoded `TaskEnding`s. The first that can be stored is the job's result.
        failure: For the log, why the task has failed although it has returned.
    """

    endings: list[bytes]
    failure: Reason | None = None


class Fail(NamedTuple):
    """Counts the attempt as failed. At `max_attempts`, the job becomes a dead letter."""

    reason: Reason
    max_attempts: int | None


class GiveUp(NamedTuple):
    """Makes a dead letter of a job that had used up `max_attempts` before it was claimed."""

    max_attempts: int


class Postpone(NamedTuple):
    """Lets a job wait, without counting the attempt. Its delay grows with `waited_s`."""

    reason: Reason
    waited_s: float


class WorkerParent:
    """Answers the requests of a worker's children.

    Args:
        settings: What the children need to know.
        keep_results: The option of that name.
    """

    def __init__(self, settings: WorkerSettings, keep_results: float | None) -> None:
        self._settings = settings
        self._results = ResultWriter(keep_results) if keep_results else None
        self._importing: WeakSet[Claim] = WeakSet()

    async def answer(self, kv: AsyncClient, job: AsyncJob, claim: Claim, request: object) -> object:
        """Carry out a request that concerns a child's job."""
        match request:
            case GetSettings():
                return self._settings
            case SetImporting(True):
                self._importing.add(claim)
            case SetImporting(False):
                self._importing.discard(claim)
            case WasImporting():
                return claim in self._importing
            case Finish(endings, failure):
                claim.failure = failure
                if self._results:
                    await self._results.acknowledge(kv, job, claim, endings)
                else:
                    await job.ack()
            case Fail(reason, max_attempts):
                claim.limit_attempts(max_attempts)
                claim.record_failure(reason)
                await job.retry()
            case GiveUp(max_attempts):
                claim.limit_attempts(max_attempts)
                claim.failure = Reason(NO_ATTEMPT_LEFT)
                await claim.start_attempt()
            case Postpone(reason, waited_s):
                policy = claim.policy
                delay = min(waited_s * _DELAY_SHARE, policy.max_retry_delay)
                since_ms = round((lowlevel.wall_time(kv) - waited_s) * 1_000)
                claim.record_failure(replace(reason, time_ms=since_ms))
                await claim.postpone(max(delay, policy.retry_delay, _MIN_DELAY_S))
        return None
