"""The backends, and the class of their tasks."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from functools import cached_property
from typing import Any

import dkv.django.apps  # noqa: F401  # This refuses an old Django, before `django.tasks` is missed.

# isort: split
from django import tasks
from django.core.exceptions import ImproperlyConfigured
from django.tasks.backends import base, dummy, immediate
from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist
from django.tasks.signals import task_enqueued
from django.utils.json import normalize_json

from dkv._errors import Misconfigured
from dkv._host.clock import now_s
from dkv.client import Client
from dkv.django import _task_result
from dkv.django._call import TaskCall, encode
from dkv.django._checks import check_backend
from dkv.django._cluster import connect, selecting_test_cluster
from dkv.django._names import find_by_name, is_disguised
from dkv.django._options import BackendOptions, check_queue_name, is_positive, parse_options
from dkv.django._results import TaskEnding, find_task
from dkv.recipes import WorkQueue


class Default(Enum):
    """The value of a task's option that leaves it to the worker. None means "no limit"."""

    OF_WORKER = "the worker's"


@dataclass(frozen=True, slots=True, kw_only=True)
class Task(tasks.Task):  # type: ignore[misc]
    """A task with the options that dkv adds to `@task`.

    Attributes:
        time_limit: The seconds after which an attempt is killed, or None for no limit. It replaces
            the worker's `--time-limit`.
        max_attempts: The number of failures after which the task becomes a dead letter, or None
            for no limit. It replaces the worker's `--max-attempts`.
    """

    time_limit: float | Default | None = Default.OF_WORKER
    max_attempts: int | Default | None = Default.OF_WORKER

    def __post_init__(self) -> None:
        limit = self.time_limit
        if limit not in (None, Default.OF_WORKER) and not is_positive(limit):
            raise InvalidTask(
                f"time_limit is {limit!r}; pass seconds above 0, or None for no limit"
            )
        count = self.max_attempts
        if count not in (None, Default.OF_WORKER) and not (type(count) is int and count > 0):
            raise InvalidTask(f"max_attempts is {count!r}; pass 1 or more, or None for no limit")
        tasks.Task.__post_init__(self)


class Backend(base.BaseTaskBackend):  # type: ignore[misc]
    """Puts tasks into dkv's work queues, from which `manage.py dkv_worker` runs them.

    Django constructs this class from an entry of the setting TASKS.

    **Finding a task.** The worker imports a module only if that decorates a function of the task's
    name, and the decorator or the module has `task` in its name. The import does not count towards
    the time limit, and may take five minutes.

    **Signals.** `task_started` is sent for each attempt, and `task_finished` once the task has
    succeeded or failed for good, also if it was killed. Both are sent in a child process. A
    finished task does not run again if a receiver then crashes or exceeds the time limit.

    **Results.** A cancelled task has none. Only the last attempt is described: `worker_ids` has
    `""` for the others, and a dead letter has no `started_at`. `errors` has the type and location
    of the last failure, until the task succeeds. The type is `TaskAborted` if the task was killed.

    If a return value exceeds 1 MiB, the task has succeeded, but `return_value` raises `ValueError`.
    One that is not JSON fails the task, as in Django's own backends. That task is not retried, and
    leaves no dead letter. At the storage quota, `enqueue` fails, and tasks finish without a result,
    so `get_result` raises `TaskResultDoesNotExist`.
    """

    task_class = Task
    supports_defer = True
    supports_async_task = True

    def __init__(self, alias: str, params: Mapping[str, Any]) -> None:
        super().__init__(alias, params)
        self._params = params

    @cached_property
    def settings(self) -> BackendOptions:
        """The parsed settings. They are read late, so that the system checks can report them."""
        try:
            return parse_options(self._params)
        except Misconfigured as error:
            raise ImproperlyConfigured(f"TASKS[{self.alias!r}]: {error}") from None

    @property
    def supports_get_result(self) -> bool:
        """Whether the option `keep_results` is set."""
        return self.settings.keep_results is not None

    def enqueue(self, task: Any, args: Sequence[object], kwargs: Mapping[str, object]) -> Any:
        """Add a job for a task at once, whatever database transaction is open.

        Args:
            task: The task.
            args: Its positional arguments, which must be JSON.
            kwargs: Its keyword arguments, which must be JSON.

        Returns:
            A `TaskResult`, whose id is that of the job.

        Raises:
            InvalidTask: No worker could find the task by its name.
            ImproperlyConfigured: The settings are invalid, or name no cluster.
            Rejected: The task was not enqueued.
            Uncertain: The task may have been enqueued.
        """
        self.validate_task(task)
        self._check_can_run(task)
        due = task.run_after and _task_result.to_aware(task.run_after)
        call = TaskCall(
            task.module_path,
            normalize_json(args),
            normalize_json(kwargs),
            enqueued_at=round(now_s(), 6),
            run_after=max(due.timestamp(), 0) if due else None,
        )
        kv = self._connect()
        queue = WorkQueue(kv, self.settings.prefix + task.queue_name)
        # Unlike `put`, this needs no background thread, which some web servers do not allow.
        (job_id,) = kv.txn(then=[queue.put_operation(encode(call), at=due)]).results
        result = _task_result.build_result(task, job_id, call)
        task_enqueued.send(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> Any:
        """Find a task that is waiting, running or a dead letter, or whose result is still kept.

        Args:
            result_id: The id of the result that `enqueue` has returned.

        Returns:
            A `TaskResult`.

        Raises:
            NotImplementedError: The option `keep_results` is not set.
            TaskResultDoesNotExist: There is no such task, or this process does not know its code.
            Unavailable: The cluster cannot be reached.
        """
        if not self.supports_get_result:
            raise NotImplementedError(
                'results are not kept; add "keep_results": 600 to the OPTIONS of '
                f"TASKS[{self.alias!r}], which keeps them for ten minutes"
            )
        queues = [self.settings.prefix + name for name in self.settings.queues]
        if not (found := find_task(self._connect(), queues, result_id)):
            raise TaskResultDoesNotExist(result_id)
        if not (task := self.load_task(found.call, found.queue)):
            raise TaskResultDoesNotExist(f"{result_id} is of the unknown task {found.call.task!r}")
        result = _task_result.build_result(task, result_id, found.call)
        if isinstance(found.state, TaskEnding):
            _task_result.record_ending(result, found.state)
        else:
            _task_result.record_job(result, found.state)
        return result

    def check(self, **kwargs: object) -> list[Any]:
        """Return the problems of the settings, for Django's system checks, without a request."""
        return check_backend(self.alias, self._params, _list_entries())

    def load_task(self, call: TaskCall, queue: str) -> Any:
        """Return the task of a work queue's job, as it was enqueued, or None if it is unknown."""
        task = find_by_name(call.task)
        if not issubclass(type(task), tasks.Task):
            return None
        changes = {
            "backend": self.alias,
            "queue_name": queue.removeprefix(self.settings.prefix),
            "run_after": _task_result.to_datetime(call.run_after),
            "priority": 0,
        }
        if all(getattr(task, name) == value for name, value in changes.items()):
            return task
        return task.using(**changes)  # type: ignore[attr-defined]

    def _check_can_run(self, task: Any) -> None:
        # `isinstance` would evaluate one of Django's lazy objects.
        named = find_by_name(task.module_path)
        if task.func.__module__ == "__main__" or not issubclass(type(named), tasks.Task):
            raise InvalidTask(
                f"a worker cannot import the task {task.module_path!r}; "
                "define it in a module, with @task as its outermost decorator"
            )
        if is_disguised(task.module_path):
            raise InvalidTask(
                f"a worker would not recognize {task.module_path!r} as a task; "
                'put "task" into the name of its decorator or of its module'
            )
        if not self.settings.queues:
            try:
                check_queue_name(self.settings.prefix, task.queue_name)
            except Misconfigured as error:
                raise InvalidTask(str(error)) from None

    def _connect(self) -> Client:
        try:
            return connect(self.settings.connection)
        except Misconfigured as error:
            raise ImproperlyConfigured(f"TASKS[{self.alias!r}]: {error}") from None


class DummyBackend(dummy.DummyBackend):  # type: ignore[misc]
    """Django's backend that only records tasks. It accepts and ignores dkv's options of `@task`."""

    task_class = Task
    supports_priority = False  # Tests should fail where `Backend` would.


class ImmediateBackend(immediate.ImmediateBackend):  # type: ignore[misc]
    """Django's backend that runs tasks at once. It accepts and ignores dkv's options of `@task`."""

    task_class = Task
    supports_priority = False

    def enqueue(self, task: Any, args: Sequence[object], kwargs: Mapping[str, object]) -> Any:
        """Run a task. In a test, its `Client()` reaches a cluster in memory."""
        with selecting_test_cluster():
            return super().enqueue(task, args, kwargs)


def _list_entries() -> list[Mapping[str, Any]]:
    """Return the entries of TASKS that use `Backend`."""
    entries = tasks.task_backends.settings.items()
    return [entry for alias, entry in entries if isinstance(tasks.task_backends[alias], Backend)]
