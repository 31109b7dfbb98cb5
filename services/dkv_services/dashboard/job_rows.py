"""Turn the status of a queue or a schedule into rows of the Work view. They have no job's value."""

from collections.abc import Callable
from datetime import datetime

from dkv._pause import Pause
from dkv._text.escaping import escape
from dkv.recipes import JobInfo, QueueStatus, ScheduleStatus
from dkv.recipes._base import to_bytes
from dkv.recipes._scheduled_task import DEFAULT_MAX_OVERDUE_S, find_schedule_problems
from dkv.recipes._work_queue import (
    DEFAULT_MAX_AGE_S,
    DEFAULT_MAX_DURATION_S,
    Failure,
    find_queue_problems,
)
from dkv_services.dashboard.payloads import FailureRow, PauseSummary, QueueRow, ScheduleRow
from dkv_services.formatting.json_values import duration_to_json, time_to_json, to_json_value

# Anyone who may write a record chooses its text.
_MAX_TEXT_CHARACTERS = 400


def build_queue_row(
    name: bytes, status: QueueStatus, now: datetime, complete_advice: Callable[[str], str]
) -> QueueRow:
    """Describe a queue, with the problems that `dkvctl queue check` finds by default."""
    problems = find_queue_problems(
        status, now, DEFAULT_MAX_AGE_S, DEFAULT_MAX_DURATION_S, allow_missing=True
    )
    return {
        "name": to_json_value(name),
        "problems": [complete_advice(_display(problem.message)) for problem in problems],
        "pause": _summarize_pause(status.pause),
        "waiting": status.waiting,
        "running": status.running,
        "delayed": status.delayed,
        "dead": status.dead,
        "failing": status.failing,
        "oldest_age_ms": duration_to_json(status.oldest_age),
        "longest_running_ms": duration_to_json(status.longest_running),
    }


def build_letter_row(queue_name: bytes, letter: JobInfo) -> FailureRow:
    """Describe a dead letter."""
    return {
        "name": to_json_value(queue_name),
        "job_id": _display(letter.id),
        "is_dead": True,
        "time_ms": time_to_json(letter.time) or 0,
        "attempts": letter.attempts,
        "error": _display(letter.error),
        "location": _display(letter.location),
        "host": _display(letter.host),
    }


def build_retry_row(queue_name: bytes, failure: Failure) -> FailureRow:
    """Describe the last failure of a job that gets another attempt."""
    return {
        "name": to_json_value(queue_name),
        "job_id": _display(failure.job_id),
        "is_dead": False,
        "time_ms": failure.time_ms,
        "attempts": failure.attempt,
        "error": _display(failure.reason.error),
        "location": _display(failure.reason.location),
        "host": _display(failure.reason.host),
    }


def build_schedule_row(
    status: ScheduleStatus, now: datetime, complete_advice: Callable[[str], str]
) -> ScheduleRow:
    """Describe a schedule, with the problems that `dkvctl schedule check` finds by default."""
    problems = find_schedule_problems(status, now, DEFAULT_MAX_OVERDUE_S, None)
    last = None if status.outcome == "skipped" else status.last_run
    return {
        "name": to_json_value(to_bytes(status.name)),
        "problems": [complete_advice(_shorten(problem.message)) for problem in problems],
        "pause": _summarize_pause(status.pause),
        "schedule": _display(status.schedule or ""),
        "outcome": status.outcome,
        "started_at_ms": time_to_json(last.started_at) if last else None,
        "requested_by": _display(last.requested_by) if last and last.requested_by else None,
        "next_due_at_ms": time_to_json(status.next_due),
    }


def build_attempt_rows(status: ScheduleStatus) -> list[FailureRow]:
    """Describe a schedule's latest failure, unless a run has succeeded since."""
    if not (attempt := status.last_failure):
        return []
    row: FailureRow = {
        "name": to_json_value(to_bytes(status.name)),
        "job_id": "",
        "is_dead": False,
        "time_ms": time_to_json(attempt.finished_at or attempt.started_at) or 0,
        "attempts": attempt.attempt,
        "error": _display(attempt.error or attempt.outcome),
        "location": "",
        "host": _display(attempt.host),
    }
    return [row]


def _summarize_pause(pause: Pause | None) -> PauseSummary | None:
    return (
        {"author": _display(pause.author), "until_ms": time_to_json(pause.until)} if pause else None
    )


def _display(text: str) -> str:
    return escape(_shorten(text))


def _shorten(text: str) -> str:
    return text if len(text) <= _MAX_TEXT_CHARACTERS else text[:_MAX_TEXT_CHARACTERS] + "…"
