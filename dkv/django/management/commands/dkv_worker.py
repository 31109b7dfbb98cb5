"""`manage.py dkv_worker`: runs Django's tasks in the process worker."""

import logging
from argparse import ArgumentParser, ArgumentTypeError
from collections.abc import Callable
from typing import Any

from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError
from django.db import connections
from django.tasks import DEFAULT_TASK_BACKEND_ALIAS, task_backends

from dkv._compat.process_identity import describe_process
from dkv._errors import DkvError
from dkv._input.units import parse_duration, parse_size
from dkv._limits import MIB
from dkv.django._backend import Backend
from dkv.django._cluster import check_is_named, is_under_test
from dkv.django._options import BackendOptions, check_queue_name
from dkv.django._parent import WorkerParent, WorkerSettings
from dkv.django._setup import show_log
from dkv.recipes._work_queue.processes.options import DEFAULT_TTL_S, ProcessOptions
from dkv.recipes._work_queue.processes.run import run_worker
from dkv.recipes._work_queue.worker.taker import MAX_QUEUES

_PROCESS_OPTIONS = ("processes", "time_limit", "max_memory", "shutdown_timeout")
_QUEUE_OPTIONS = ("ttl", "retry_delay", "max_retry_delay", "dead_letter_queue")


class Command(BaseCommand):  # type: ignore[misc]
    """The command. Its options are those of `dkvctl queue work`."""

    help = (
        "Run the tasks in dkv's queues, each in a child process. SIGTERM or Ctrl-C lets the "
        "running tasks finish, and a second one ends them."
    )

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Declare the options."""
        add = parser.add_argument
        duration: dict[str, Any] = {"type": _as_type(parse_duration), "metavar": "DURATION"}
        add(
            "queues",
            nargs="*",
            metavar="QUEUE",
            help="Up to eight queues, in order of priority. Default: QUEUES.",
        )
        add(
            "--backend",
            default=DEFAULT_TASK_BACKEND_ALIAS,
            metavar="ALIAS",
            help="The entry of TASKS. Default: %(default)s.",
        )
        add(
            "--processes",
            type=_parse_count,
            default=1,
            metavar="N",
            help="Run this many tasks at once. Default: 1.",
        )
        add(
            "--time-limit",
            **duration,
            help="Kill a task after this long, unless it has its own time_limit. Default: never.",
        )
        add(
            "--max-memory",
            type=_as_type(_parse_memory),
            metavar="SIZE",
            help="Replace a process that uses more than this after its task, such as 500MiB.",
        )
        add(
            "--ttl",
            **duration,
            default=DEFAULT_TTL_S,
            help="A dead worker's tasks run again after this long. Default: %(default)gs.",
        )
        add(
            "--shutdown-timeout",
            **duration,
            help="After SIGTERM, end the running tasks after this long. Default: never.",
        )
        add(
            "--max-attempts",
            type=lambda text: None if text == "unlimited" else _parse_count(text),
            default=1,
            metavar="N|unlimited",
            help="The attempts of a task that has no max_attempts of its own. Default: 1.",
        )
        add("--retry-delay", **duration, help="The wait after a first failure. Default: 5s.")
        add("--max-retry-delay", **duration, help="Where its doubling stops. Default: 60s.")
        add(
            "--dead-letter-queue",
            metavar="NAME",
            help="The full name of the queue for failed tasks. Default: QUEUE/dead-letters.",
        )

    def handle(self, *args: object, **options: Any) -> None:
        """Run the worker until a signal stops it."""
        if is_under_test():
            raise CommandError(
                "a test cannot start dkv_worker, whose processes would use the real database; "
                "run the tasks with dkv.django.ImmediateBackend"
            )
        try:
            _work(options)
        except (DkvError, ImproperlyConfigured) as error:
            raise CommandError(str(error)) from None


def _work(options: dict[str, Any]) -> None:
    alias = options["backend"]
    backend = task_backends[alias] if alias in task_backends.settings else None
    if not isinstance(backend, Backend):
        raise CommandError(
            f'TASKS has no entry {alias!r} with "BACKEND": "dkv.django.Backend"; '
            "add one, or name another with --backend"
        )
    settings = backend.settings
    queues = _choose_queues(options["queues"], settings)
    check_is_named(settings.connection)
    show_log(logging.INFO if options["verbosity"] else logging.WARNING)
    connections.close_all()  # The system checks may have opened some, and the parent needs none.
    worker_settings = WorkerSettings(
        alias, options["max_attempts"], describe_process(), options["time_limit"]
    )
    run_worker(
        settings.connection._asdict(),
        queues,
        ProcessOptions(
            handler="dkv.django._child:handle",
            setup="dkv.django._setup:set_up_child",
            on_killed="dkv.django._child:on_killed",
            **{name: options[name] for name in _PROCESS_OPTIONS},
        ),
        answer=WorkerParent(worker_settings, settings.keep_results).answer,
        max_attempts=None,
        **{name: options[name] for name in _QUEUE_OPTIONS if options[name] is not None},
    )


def _choose_queues(names: list[str], settings: BackendOptions) -> list[str]:
    """Return the work queues for the command's arguments."""
    for name in names:
        if settings.queues and name not in settings.queues:
            raise CommandError(f"{name!r} is not in QUEUES; use {', '.join(settings.queues)}")
        check_queue_name(settings.prefix, name)
    if not names and not 1 <= len(settings.queues) <= MAX_QUEUES:
        raise CommandError(
            f"QUEUES has {len(settings.queues)} names, and a worker serves 1 to {MAX_QUEUES}; "
            "pass those for this worker as arguments"
        )
    return [settings.prefix + name for name in names or settings.queues]


def _parse_count(text: str) -> int:
    if not (text.isascii() and text.isdigit() and int(text)):
        raise ArgumentTypeError(f"{text!r} is not a whole number above 0")
    return int(text)


def _parse_memory(text: str) -> int:
    if (size := parse_size(text)) < MIB:
        raise ValueError(f"no process fits into {size} bytes; give a size such as 500MiB")
    return size


def _as_type(parse: Callable[[str], float]) -> Callable[[str], float]:
    """Let argparse show a parser's own message."""

    def convert(text: str) -> float:
        try:
            return parse(text)
        except ValueError as error:
            raise ArgumentTypeError(str(error)) from None

    return convert
