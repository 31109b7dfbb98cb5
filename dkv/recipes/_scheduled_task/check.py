"""Judges a schedule's status, for monitoring."""

from collections.abc import Iterator
from datetime import datetime
from typing import Literal, NamedTuple

from msgspec import Struct

from dkv._schedule_record import RunAttempt
from dkv._text.advice import format_command, quote_argument
from dkv._text.escaping import escape
from dkv._text.time_span import format_time_span
from dkv.recipes._scheduled_task.status import ScheduleStatus

DEFAULT_MAX_OVERDUE_S = 300


class ScheduleProblem(NamedTuple):
    """Why a schedule fails its check.

    Attributes:
        code: "missing", "damaged", "failed", "interrupted", "skipped", "overdue", "too_long" or
            "paused".
        message: The same for people.
    """

    code: Literal[
        "missing", "damaged", "failed", "interrupted", "skipped", "overdue", "too_long", "paused"
    ]
    message: str


class ScheduleHealth(Struct, frozen=True):
    """The outcome of `ScheduleControl.check`. It is true if the schedule is healthy.

    Attributes:
        status: The status that was checked.
        problems: What is wrong with it.
    """

    status: ScheduleStatus
    problems: tuple[ScheduleProblem, ...]

    def __bool__(self) -> bool:
        return not self.problems


def find_problems(
    status: ScheduleStatus, now: datetime, max_overdue_s: float, max_duration_s: float | None
) -> Iterator[ScheduleProblem]:
    """Yield each problem of a schedule. `ScheduleControl.check` describes them."""
    if (pause := status.pause) is None:
        if problem := _check_outcome(status):
            yield problem
    elif pause.is_forgotten(now):
        age = format_time_span((now - pause.since).total_seconds())
        advice = "resume it, or pause it with --for"
        message = f"{escape(pause.author)} has paused it without an end, {age} ago; {advice}"
        yield ScheduleProblem("paused", message)
    cause = "see whether a replica is up and what it logs, or restart one if the schedule is old"
    if status.outcome == "running" and (last := status.last_run):
        duration_s = (now - last.started_at).total_seconds()
        running = f"has been running for {format_time_span(duration_s)} on {escape(last.host)}"
        cause = f"the previous run {running}"
        if max_duration_s is not None and duration_s > max_duration_s:
            yield ScheduleProblem("too_long", f"{last} {running}")
    if due := status.next_due:
        overdue_s = (now - max(due, status.resumed_at or due)).total_seconds()
        if overdue_s > max_overdue_s:
            late = format_time_span(overdue_s)
            message = f"the run due at {due.isoformat()} is overdue by {late}; {cause}"
            yield ScheduleProblem("overdue", message)


def _check_outcome(status: ScheduleStatus) -> ScheduleProblem | None:
    match status.outcome:
        case "missing":
            advice = "check the name, and that a replica is up and may write this key"
            return ScheduleProblem("missing", f"the record is missing; {advice}")
        case "damaged":
            command = format_command("history", quote_argument(status.name, "NAME"))
            message = f"the record is damaged, or the key holds something else; see `{command}`"
            return ScheduleProblem("damaged", message)
        case "skipped" if status.last_skipped:
            run = f"the run due at {status.last_skipped.isoformat()}"
            message = f"{run} was skipped, because it could not start in time"
            return ScheduleProblem("skipped", message)
        case "failed" | "interrupted" | "running" | "released" if status.last_failure:
            return _describe_failure(status.last_failure)
    return None


def _describe_failure(attempt: RunAttempt) -> ScheduleProblem:
    host = escape(attempt.host)
    if attempt.outcome == "failed":
        error = f" with {escape(attempt.error)}" if attempt.error else ""
        return ScheduleProblem("failed", f"{attempt} has failed{error}; see the log of {host}")
    cause = f"{host} has stopped or lost its lock"
    return ScheduleProblem("interrupted", f"{attempt} was interrupted, because {cause}")
