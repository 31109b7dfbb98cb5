"""Builds Django's `TaskResult` from a job, or from its stored result."""

import builtins
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from django import tasks
from django.conf import settings
from django.tasks import TaskResultStatus
from django.tasks.base import TaskError
from django.utils import timezone

from dkv.django._call import TaskCall
from dkv.django._results import TaskEnding
from dkv.recipes import JobInfo

NOT_JSON = "the return value is not JSON"
_ABORTED = "dkv.django.TaskAborted"
_STATUSES = {
    "waiting": TaskResultStatus.READY,
    "delayed": TaskResultStatus.READY,
    "running": TaskResultStatus.RUNNING,
    "dead": TaskResultStatus.FAILED,
}


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskResult(tasks.TaskResult):  # type: ignore[misc]
    """A result whose task may have succeeded with a value that was too large to keep."""

    @property
    def return_value(self) -> Any:
        """What the task has returned. Raises `ValueError` if there is no such value."""
        value = tasks.TaskResult.return_value.fget(self)
        if value is ...:  # JSON has no such value, and `refresh` copies it.
            raise ValueError(
                "the task has succeeded, but its return value was too large to keep; "
                "let it store the value elsewhere, and return its name"
            )
        return value


def build_result(task: Any, job_id: str, call: TaskCall) -> Any:
    """Return the result of a task that has never run."""
    fields = {
        "task": task,
        "id": job_id,
        "backend": task.backend,
        "args": call.args,
        "kwargs": call.kwargs,
        "status": TaskResultStatus.READY,
        "enqueued_at": to_datetime(call.enqueued_at),
        "started_at": None,
        "last_attempted_at": None,
        "finished_at": None,
        "errors": [],
        "worker_ids": [],
    }
    return TaskResult(**fields)


def record_start(result: Any, attempt: int, worker: str, time_s: float | None) -> None:
    """Show that an attempt has started. The times and workers of earlier ones are not known."""
    time = to_datetime(time_s)
    _update(result, status=TaskResultStatus.RUNNING, started_at=time, last_attempted_at=time)
    result.worker_ids[:] = [*[""] * (attempt - 1), worker]


def record_success(result: Any, value: object, time_s: float) -> None:
    """Show that the task has returned a value."""
    _update(result, status=TaskResultStatus.SUCCESSFUL, finished_at=to_datetime(time_s))
    _update(result, _return_value=value)


def record_failure(result: Any, error: TaskError, time_s: float | None) -> None:
    """Show that the task has failed for good."""
    _update(result, status=TaskResultStatus.FAILED, finished_at=to_datetime(time_s))
    result.errors.append(error)


def record_ending(result: Any, ending: TaskEnding) -> None:
    """Show a stored result."""
    record_start(result, ending.attempts, ending.worker, ending.started_at)
    if ending.error:
        error = _restore_error(ending.error, NOT_JSON)
        record_failure(result, error, ending.finished_at)
    else:
        record_success(result, ... if ending.is_value_lost else ending.value, ending.finished_at)


def record_job(result: Any, job: JobInfo) -> None:
    """Show the state of a job that is still in a queue, or in its dead letters."""
    time_s = job.time.timestamp() if job.time else None
    failures = job.attempts or 0
    if job.state == "running":
        record_start(result, failures + 1, job.host, time_s)
    elif failures:
        record_start(result, failures, job.host, None)
    if job.state == "dead":
        record_failure(result, _restore_error(job.error, job.location), time_s)
    elif job.error and failures:
        result.errors.append(_restore_error(job.error, job.location))
    _update(result, status=_STATUSES[job.state])


def name_error(error: BaseException) -> str:
    """Return the name to store for an error: that of its type, as a traceback shows it."""
    return to_class_path(error).removeprefix("builtins.")


def to_class_path(error: BaseException) -> str:
    """Return the path from which Django imports the type of an error."""
    return f"{type(error).__module__}.{type(error).__qualname__}"


def to_datetime(time_s: float | None) -> datetime | None:
    """Convert a Unix time to the kind of `datetime` that the project uses."""
    if time_s is None:
        return None
    time = datetime.fromtimestamp(time_s, UTC)
    return time if settings.USE_TZ else timezone.make_naive(time, timezone.get_default_timezone())


def to_aware(time: datetime) -> datetime:
    """Give a time the project's time zone, if it has none."""
    return time.replace(tzinfo=time.tzinfo or timezone.get_default_timezone())


def _restore_error(name: str, location: str) -> TaskError:
    """Describe a stored reason, which has no message. A full quota may have dropped it."""
    name = name or "Exception"
    if isinstance(getattr(builtins, name, None), type):
        path = f"builtins.{name}"
    else:
        path = name if "." in name and " " not in name else _ABORTED
    traceback = f"{name}: {location}" if location else name
    return TaskError(exception_class_path=path, traceback=traceback)


def _update(result: Any, **fields: object) -> None:
    """Change a frozen result, as Django's own backends do."""
    for name, value in fields.items():
        object.__setattr__(result, name, value)
