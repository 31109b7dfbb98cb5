"""A scheduler with which Celery beat can run on several replicas. This module is provisional.

    celery --app shop beat --scheduler dkv.celery:Scheduler

Each entry of `beat_schedule` becomes a `ScheduledTask`, whose function sends the entry's task to
the broker. docs/reference/recipes.md lists the settings, and the differences from plain beat.
"""

import logging
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from typing import Any

from celery import beat, schedules

from dkv.client import Client, Invalid, Misconfigured
from dkv.recipes import ScheduledRun, ScheduledTask
from dkv.recipes._base import check_count

__all__ = ["Scheduler"]

_logger = logging.getLogger(__name__)

# With 5 s between the attempts, this outlasts a broker that is down for more than an hour.
_DEFAULT_MAX_ATTEMPTS = 1_000
_ADVICE = "use a simpler crontab, and let the task decide whether there is work"
# The number of values that each field of a `crontab` can have, in cron's order.
_FIELD_SIZES = {"minute": 60, "hour": 24, "day_of_month": 31, "month_of_year": 12, "day_of_week": 7}


class Scheduler(beat.Scheduler):  # type: ignore[misc]
    """Sends each due task from one of the beats that have the same `beat_dkv_prefix`.

    Beat constructs this class. It finds the cluster as `Client()` does.
    """

    # A tick costs nothing, and beat answers its liveness probe only while ticks are recent.
    max_interval = 5

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._tasks: list[ScheduledTask] | None = None
        self._resources = ExitStack()
        super().__init__(*args, **kwargs)
        self._prefix = _read_prefix(self.app.conf)

    @property
    def info(self) -> str:
        """The scheduler's line in beat's banner."""
        return f"    . dkv prefix -> {self._prefix}"

    def setup_schedule(self) -> None:
        """Load the application's entries, and Celery's own, which deletes expired results."""
        # In the base class's order, the merge would remove Celery's entry again.
        self.merge_inplace(self.app.conf.beat_schedule)
        if not self.schedule:
            _logger.warning("beat_schedule is empty, and django-celery-beat's tables are not read")
        self.install_default_entries(self.schedule)

    def tick(self) -> float:
        """Start the tasks at the first call, when the handlers of `beat_init` have run.

        Returns:
            The seconds until the next call.

        Raises:
            Misconfigured: No cluster is configured, or entries have unsupported schedules.
            Exception: The error that has stopped a task. Beat then exits, instead of idling.
        """
        if self._tasks is None:
            self._tasks = self._start_tasks()
        for task in self._tasks:
            if task.error:
                raise task.error
        return self.max_interval

    def close(self) -> None:
        """Wait for the tasks that are being sent, record their outcomes, and disconnect."""
        self._resources.pop_all().close()
        super().close()

    def _start_tasks(self) -> list[ScheduledTask]:
        # Beat's signal handler calls `close`, which must not find the client in the midst of this.
        with ExitStack() as stack:
            tasks = self._create_tasks(stack.enter_context(Client()))
            stack.callback(_close_together, tasks)
            for task in tasks:
                task.start(wait=False)
            self._resources = stack.pop_all()
        return tasks

    def _create_tasks(self, kv: Client) -> list[ScheduledTask]:
        max_attempts = _read_setting(self.app.conf, "beat_dkv_max_attempts", _DEFAULT_MAX_ATTEMPTS)
        check_count("beat_dkv_max_attempts", max_attempts)
        tasks = []
        refusals = []
        for name, entry in self.schedule.items():
            send = partial(self._send, entry)
            try:
                options = self._translate(entry.schedule) | {"max_attempts": max_attempts}
                tasks.append(ScheduledTask(kv, f"{self._prefix}{name}", send, **options))
            except (Invalid, Misconfigured) as error:
                refusals.append(f"\n  {name!r}: {error}")
        if refusals:
            raise Misconfigured(f"cannot schedule these entries:{''.join(refusals)}")
        return tasks

    def _translate(self, schedule: Any) -> dict[str, Any]:
        """Return the options of `ScheduledTask` for one of Celery's schedules."""
        # A subclass may have other due times.
        if type(schedule) is schedules.schedule:
            return {"every": schedule.seconds}
        if type(schedule) is not schedules.crontab:
            raise Misconfigured(f"the schedule has the type {type(schedule).__name__}; {_ADVICE}")
        deadline_s = self.app.conf.beat_cron_starting_deadline
        if deadline_s == 0:
            raise Misconfigured("beat_cron_starting_deadline is 0, which would skip every run")
        timezone = str(self.app.timezone)
        if timezone == "local":
            raise Misconfigured("this host's time zone has no name; set Celery's `timezone`")
        return {"cron": _to_cron(schedule), "timezone": timezone, "max_delay": deadline_s}

    def _send(self, entry: Any, _run: ScheduledRun) -> None:
        self.app.set_current()  # Each run has a new thread, and `current_app` is per thread.
        _logger.info("Sending due task %s (%s)", entry.name, entry.task)
        # Unlike `apply_entry`, this raises if the broker is down, so that the run is retried.
        self.apply_async(entry, advance=False)


def _read_setting(settings: Any, name: str, default: Any = None) -> Any:
    # Celery finds the second spelling only if the application has `namespace="CELERY"`.
    return settings.get(name, settings.get(f"CELERY_{name.upper()}", default))


def _read_prefix(settings: Any) -> str:
    prefix = _read_setting(settings, "beat_dkv_prefix")
    if not prefix or not isinstance(prefix, str):
        raise Misconfigured(
            "this application needs a key prefix of its own; set "
            'app.conf.beat_dkv_prefix = "jobs/shop/", or in the Django settings '
            'CELERY_BEAT_DKV_PREFIX = "jobs/shop/". If you have used the example of dkv 1.1.0, '
            'keep "jobs/beat/", because beats with different prefixes each send every task'
        )
    return prefix.removesuffix("/") + "/"


def _to_cron(crontab: Any) -> str:
    """Return a cron expression. It identifies the schedule, so its format must not change."""
    if crontab.nowfun:
        raise Misconfigured("the crontab has `nowfun`; remove that, and set Celery's `timezone`")
    fields = {}
    for name, size in _FIELD_SIZES.items():
        values = sorted(getattr(crontab, name))
        fields[name] = "*" if len(values) == size else ",".join(map(str, values))
    # Celery needs both kinds of day to match, and cron only one.
    if "*" not in (fields["day_of_month"], fields["day_of_week"]):
        raise Misconfigured(f"the crontab restricts both kinds of day; {_ADVICE}")
    return " ".join(fields.values())


def _close_together(tasks: list[ScheduledTask]) -> None:
    """Close all tasks at once, because each takes seconds if the broker or dkv is down."""
    with ThreadPoolExecutor(max(len(tasks), 1)) as threads:
        list(threads.map(ScheduledTask.close, tasks))
