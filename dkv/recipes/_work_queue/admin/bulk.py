"""Changes many jobs, in transactions of a bounded size, and reports what has become of each."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Literal

from msgspec import Struct

from dkv._errors import after_change
from dkv.client import RequestError
from dkv.recipes._base import to_text
from dkv.recipes._work_queue.admin.view import MAX_BRANCH_OPERATIONS

SkipCause = Literal["not_found", "running", "name_taken", "unmarked", "no_space"]
# A node whose disk is low accepts no more conditions in one request.
_MAX_BATCH_BYTES = 128 * 1024


class JobReport(Struct, frozen=True):
    """The outcome of `WorkQueue.retry` or `cancel_many`. It is true if no job was skipped.

    Queues can share a custom dead-letter queue, because each letter is marked with its queue's
    name. `status` and `check` then list all keys of the dead-letter queue.

    - A letter that is marked as another queue's, or with this queue's former name, is left out by
      `status`, `check`, `list` and `get`. `all` only counts it.
    - A letter has no mark if it was retried within the dead-letter queue, or stored before letters
      were marked. Those four methods include it, but `all` skips it as "unmarked".
    - Any letter can be retried or deleted by its id. To see all of them, list the dead-letter queue
      by its own name.

    At the storage quota, a letter stays if its job may need more space than it does. Jobs that are
    not unique still move from the default dead-letter queue.

    Attributes:
        count: How many jobs were retried or removed.
        skipped: For the id of each job that was left as it is, the cause. That is "not_found",
            "running" if somebody has claimed it, "name_taken" if another job has its unique name,
            "unmarked" if it may be another queue's dead letter, or "no_space" at the storage quota.
        other_queues: How many dead letters `all` has passed over, because they are marked as those
            of other queues.
    """

    count: int
    skipped: dict[str, SkipCause]
    other_queues: int = 0

    def __bool__(self) -> bool:
        return not self.skipped


class ReportBuilder:
    """Collects a `JobReport`, whose attributes it has.

    Args:
        action: What is done to each job, such as "retrying".
    """

    def __init__(self, action: str) -> None:
        self.count = 0
        self.skipped: dict[str, SkipCause] = {}
        self.other_queues = 0
        self._action = action

    def add(self, job_id: bytes, cause: SkipCause | None) -> None:
        """Record that a job was changed, or else why not."""
        if cause:
            self.skipped[to_text(job_id)] = cause
        else:
            self.count += 1

    @contextmanager
    def explain_errors(self) -> Iterator[None]:
        """Turn an error into `Uncertain`, with the progress, once some jobs have been changed."""
        try:
            yield
        except RequestError:
            with after_change(f"{self._action} {self.count:,} of the jobs" if self.count else ""):
                raise

    def build(self) -> JobReport:
        """Return the report."""
        return JobReport(self.count, self.skipped, self.other_queues)


def in_batches[T](items: Iterable[T], size_of: Callable[[T], int]) -> Iterator[list[T]]:
    """Group items so that each group fits one transaction, given the bytes that each adds to it."""
    batch: list[T] = []
    total = 0
    for item in items:
        size = size_of(item)
        if batch and (len(batch) == MAX_BRANCH_OPERATIONS or total + size > _MAX_BATCH_BYTES):
            yield batch
            batch, total = [], 0
        batch.append(item)
        total += size
    if batch:
        yield batch
