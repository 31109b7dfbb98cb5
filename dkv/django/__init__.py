"""A backend for Django's tasks, and the command `dkv_worker`. This package is provisional.

    INSTALLED_APPS += ["dkv.django"]
    TASKS = {"default": {"BACKEND": "dkv.django.Backend", "OPTIONS": {"prefix": "shop/"}}}

Each of Django's queues is a work queue under the prefix, and each enqueued task is a job, whose id
is that of the task's result. docs/django.md has the rest.

    _backend      enqueues tasks and finds their results; the task class; the backends for tests
    _checks       the system checks
    _child        runs a task in a child of the process worker
    _setup        prepares the worker's processes
    _task_result  builds Django's `TaskResult`

These modules do not import Django:

    _call         the value of a job
    _cluster      which cluster a backend may use
    _names        finds a task by its name
    _options      the settings
    _parent       what the worker's parent does for a child
    _results      storing and reading what became of a task
"""

lazy from dkv.django._backend import Backend, DummyBackend, ImmediateBackend

__all__ = ["Backend", "DummyBackend", "ImmediateBackend", "TaskAborted"]


class TaskAborted(Exception):
    """The error of a task that has raised none: it was killed, or its worker did not know it."""
