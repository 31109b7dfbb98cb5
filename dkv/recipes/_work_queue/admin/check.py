"""Judges a queue's status, for monitoring."""

from collections.abc import Iterator
from datetime import datetime, timedelta
from typing import Literal, NamedTuple

from msgspec import Struct

from dkv._text.advice import format_command, quote_argument
from dkv.recipes._work_queue.admin.status import QueueStatus

DEFAULT_MAX_AGE_S = 900.0
DEFAULT_MAX_DURATION_S = 3_600.0
MISSING_ADVICE = "check that this is a whole name and no prefix, and that a worker is up"


class QueueProblem(NamedTuple):
    """Why a queue fails its check.

    "stuck" names the latest job that could not move to the dead-letter queue, and ends once that
    job has moved or is cancelled. If others remain, it returns with their next try, after the retry
    delay. At the storage quota, a worker may lack the space to record the first one.

    Attributes:
        code: "dead", "stuck", "hung", "old", "paused", "missing" or "unreadable".
        message: The same for people. It may quote a user's name as it is.
    """

    code: Literal["dead", "stuck", "hung", "old", "paused", "missing", "unreadable"]
    message: str


class QueueHealth(Struct, frozen=True):
    """The outcome of `WorkQueue.check`. It is true if the queue is healthy.

    Attributes:
        status: The status that was checked.
        problems: What is wrong with it.
    """

    status: QueueStatus
    problems: tuple[QueueProblem, ...]

    def __bool__(self) -> bool:
        return not self.problems


def find_problems(
    status: QueueStatus,
    now: datetime,
    max_age_s: float,
    max_duration_s: float | None,
    *,
    allow_missing: bool,
) -> Iterator[QueueProblem]:
    """Yield each problem of a queue. `WorkQueue.check` describes them."""
    queue = quote_argument(status.name, "NAME")
    if not status.exists and not allow_missing:
        yield QueueProblem("missing", f"it has neither jobs nor workers; {MISSING_ADVICE}")
    if status.dead:
        letters = "1 dead letter" if status.dead == 1 else f"{status.dead:,} dead letters"
        command = format_command("queue list", queue, options="--dead")
        yield QueueProblem("dead", f"it has {letters}; see `{command}`")
    if status.stuck_job:
        yield QueueProblem(
            "stuck",
            f"job {status.stuck_job} cannot move to its dead-letter queue; see whether the workers "
            "may write to that, or read their log",
        )
    longest_s = status.longest_running or 0.0
    is_hung = max_duration_s is not None and longest_s > max_duration_s
    if is_hung:
        job_id = quote_argument(status.longest_running_job or "", "ID")
        command = format_command("queue cancel", queue, job_id, options="--running")
        host = status.longest_running_host or "an unknown host"
        yield QueueProblem(
            "hung",
            f"job {status.longest_running_job} has been running for {_format_span(longest_s)} on "
            f"{host}; if it hangs, end it with `{command}`",
        )
    for name in status.unreadable:
        yield QueueProblem(
            "unreadable", f"its dead-letter queue {name!r} may not be read; grant read access to it"
        )
    if pause := status.pause:
        if pause.until is None:
            advice = "resume it, or pause it with --for"
            author = pause.author or "somebody"
            yield QueueProblem("paused", f"it was paused by {author} without an end; {advice}")
    elif (age := status.oldest_age) is not None:
        resumed_s = (now - status.resumed_at).total_seconds() if status.resumed_at else age
        if min(age, resumed_s) > max_age_s:
            if not status.waiting:
                command = format_command("queue list", queue, options="--failing")
                advice = f"its workers cannot load its task, as `{command}` shows"
            elif is_hung or longest_s > max_age_s:
                # Further workers might only hang too.
                command = format_command("queue list", queue, options="--running")
                advice = f"see whether hung jobs hold the workers' slots, with `{command}`"
            elif status.running:
                advice = "add workers"
            else:
                advice = "see whether a worker is up, and is not busy with other queues"
            yield QueueProblem("old", f"a job has been waiting for {_format_span(age)}; {advice}")


def _format_span(seconds: float) -> str:
    return str(timedelta(seconds=round(seconds)))
