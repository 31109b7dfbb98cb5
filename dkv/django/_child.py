"""Runs Django's tasks in a child of the process worker, which calls `handle` and `on_killed`."""

import math
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from traceback import format_exception
from typing import Any

from django import db
from django.tasks import TaskContext, task_backends
from django.tasks.base import TaskError
from django.tasks.signals import task_finished, task_started
from django.utils.json import normalize_json
from msgspec.structs import replace

from dkv._host.clock import monotonic_s, now_s
from dkv._limits import MIB
from dkv.django import TaskAborted, _parent, _task_result
from dkv.django._backend import Default
from dkv.django._call import TaskCall, encode, parse_call
from dkv.django._results import TaskEnding
from dkv.recipes._base import logger
from dkv.recipes._checks import check_has_run, to_exc_info
from dkv.recipes._work_queue.processes.child_job import ProcessJob
from dkv.recipes._work_queue.reason import INTERRUPTED, Reason, describe_failure

_MAX_ENDING_BYTES = 1 * MIB
# No deployment takes this long, so the task has been removed or renamed.
_MAX_UNKNOWN_S = 24 * 3_600
_MAX_IMPORT_S = 300.0
_IMPORT_FAILED = "import failed"
_settings: _parent.WorkerSettings | None = None


def handle(job: ProcessJob) -> None:
    """Run the task that a job names. The job is acknowledged, unless this ends it otherwise."""
    with _as_for_a_request():
        if attempt := _prepare(job):
            attempt.run()


def on_killed(job: ProcessJob, error: BaseException) -> None:
    """Record the failure of a job whose process has crashed, or has exceeded its time limit."""
    with _as_for_a_request():
        if job.ask(_parent.WasImporting()) and (call := parse_call(job.value)):
            # Another import might kill this child too.
            _postpone(job, call, Reason(f"{_IMPORT_FAILED}: {error}"))
        elif attempt := _prepare(job):
            attempt.abort(str(error))


class _TaskAttempt:
    """One attempt at a known task."""

    def __init__(self, job: ProcessJob, task: Any, call: TaskCall) -> None:
        settings = _get_settings(job)
        # A task that was defined for another backend lacks dkv's options.
        own_limit = getattr(task, "max_attempts", Default.OF_WORKER)
        self._max_attempts: int | None = (
            settings.max_attempts if isinstance(own_limit, Default) else own_limit
        )
        self._job = job
        self._task = task
        self._worker = settings.worker
        self._backend = task_backends[settings.alias]
        self._started_at = now_s()
        self._result = _task_result.build_result(task, job.id, call)
        _task_result.record_start(self._result, job.attempt, self._worker, self._started_at)

    def run(self) -> None:
        """Call the task, record its outcome, and send the signals."""
        job = self._job
        if self._max_attempts is not None and job.attempt > self._max_attempts:
            self._give_up(self._max_attempts)
            return
        result = self._result
        context = [TaskContext(task_result=result)] if self._task.takes_context else []
        try:
            task_started.send(type(self._backend), task_result=result)
            value = self._task.call(*context, *result.args, **result.kwargs)
            check_has_run(self._task.func, value)
        except BaseException as error:
            logger.error("%r failed", job, exc_info=to_exc_info(error))
            job.ask(_parent.Fail(_describe(error), self._max_attempts))
            self._report_failure(error)
        else:
            self._finish(value)

    def abort(self, cause: str) -> None:
        """Record a failure for which the task has raised no exception."""
        self._job.ask(_parent.Fail(Reason(cause), self._max_attempts))
        _task_result.record_start(self._result, self._job.attempt, self._worker, None)
        self._report_failure(TaskAborted(cause))

    def _give_up(self, max_attempts: int) -> None:
        """End a task whose workers have kept dying, or whose limit has been lowered."""
        self._job.ask(_parent.GiveUp(max_attempts))
        _task_result.record_start(self._result, self._job.attempt - 1, "", None)
        cause = INTERRUPTED if self._job.interrupted else _parent.NO_ATTEMPT_LEFT
        self._send_failure(TaskAborted(cause))

    def _finish(self, value: object) -> None:
        """End a task that has returned. Its work is done, so nothing here may let it run again."""
        self._job.mark_succeeded()
        ending = TaskEnding(self._job.attempt, self._worker, self._started_at, now_s())
        keeps_results = self._backend.supports_get_result
        try:
            value = normalize_json(value)
            endings = _encode_endings(ending, value) if keeps_results else []
        except Exception as error:
            logger.error("%r has returned what is not JSON: %s", self._job, error)
            ending = replace(ending, error=_task_result.name_error(error))
            self._job.ask(_parent.Finish([encode(ending)], Reason(_task_result.NOT_JSON)))
            self._send_failure(error)
            return
        # Without a result, the parent acknowledges the job in the write that takes the next one.
        if keeps_results:
            self._job.ask(_parent.Finish(endings))
        _task_result.record_success(self._result, value, ending.finished_at)
        self._send_finished()

    def _report_failure(self, error: BaseException) -> None:
        """Send the signal, unless the task has attempts left."""
        if self._max_attempts is not None and self._job.attempt >= self._max_attempts:
            self._send_failure(error)

    def _send_failure(self, error: BaseException) -> None:
        task_error = TaskError(
            exception_class_path=_task_result.to_class_path(error),
            traceback="".join(format_exception(error)),
        )
        _task_result.record_failure(self._result, task_error, now_s())
        try:
            raise error
        except BaseException:  # Django's own receiver logs the current exception.
            self._send_finished()

    def _send_finished(self) -> None:
        replies = task_finished.send_robust(type(self._backend), task_result=self._result)
        for _receiver, reply in replies:
            if isinstance(reply, Exception):
                logger.error("a receiver of task_finished failed", exc_info=to_exc_info(reply))


def _prepare(job: ProcessJob) -> _TaskAttempt | None:
    """Load a job's task. If there is none, end the claim and return None."""
    if not (call := parse_call(job.value)):
        job.ask(_parent.Fail(Reason("not a task"), max_attempts=1))
        return None
    settings = _get_settings(job)
    # The first job of a process also imports the task, which is not the task's own time.
    must_import = call.task.rpartition(".")[0] not in sys.modules
    job.announce(call.task, _MAX_IMPORT_S if must_import else None)
    loading_since = monotonic_s()
    if must_import:
        job.ask(_parent.SetImporting(True))
    try:
        task = task_backends[settings.alias].load_task(call, job.queue)
    except BaseException as error:
        logger.error("cannot load the task of %r", job, exc_info=to_exc_info(error))
        reason = describe_failure(error)
        _postpone(job, call, replace(reason, error=f"{_IMPORT_FAILED}: {reason.error}"))
        return None
    if task is None:
        _postpone(job, call, Reason("unknown task"))
        return None
    if must_import:
        job.ask(_parent.SetImporting(False))
    limit = getattr(task, "time_limit", Default.OF_WORKER)
    if must_import or not isinstance(limit, Default):
        limit = settings.time_limit if isinstance(limit, Default) else limit
        job.announce(time_limit=(limit or math.inf) + monotonic_s() - loading_since)
    return _TaskAttempt(job, task, call)


def _postpone(job: ProcessJob, call: TaskCall, reason: Reason) -> None:
    """Let a job wait for a deployment that can run it, unless that is overdue."""
    waited_s = now_s() - max(call.enqueued_at or 0, call.run_after or 0)
    is_late = waited_s > _MAX_UNKNOWN_S
    job.ask(_parent.Fail(reason, 1) if is_late else _parent.Postpone(reason, waited_s))


def _get_settings(job: ProcessJob) -> _parent.WorkerSettings:
    global _settings
    if _settings is None:
        answer = job.ask(_parent.GetSettings())
        assert isinstance(answer, _parent.WorkerSettings)
        _settings = answer
    return _settings


def _describe(error: BaseException) -> Reason:
    """Return the reason to store, with a name from which Django can import the error's type."""
    return replace(describe_failure(error), error=_task_result.name_error(error))


def _encode_endings(ending: TaskEnding, value: object) -> list[bytes]:
    """Return the ending with the value if that is small enough, and without it in any case."""
    if value is None:
        return [encode(ending)]
    whole = encode(replace(ending, value=value))
    brief = encode(replace(ending, is_value_lost=True))
    return [whole, brief] if len(whole) <= _MAX_ENDING_BYTES else [brief]


@contextmanager
def _as_for_a_request() -> Iterator[None]:
    """Close the database connections that are broken or too old, before and after a task."""
    db.reset_queries()
    _close_old_connections()
    try:
        yield
    finally:
        _close_old_connections()


def _close_old_connections() -> None:
    try:
        db.close_old_connections()
    except Exception:  # Otherwise a task that has succeeded would count as failed.
        logger.exception("cannot close a database connection")
