"""A scheduler with which Celery beat can run on several replicas. This module is provisional.

    celery --app shop beat --scheduler dkv.celery:Scheduler

Each entry of `beat_schedule` becomes a scheduled task, whose function sends the entry's task to
the broker. The tasks run on the client's background thread, and take turns to use two more threads
that send. docs/celery.md lists the settings, and the differences from plain beat.
"""

import asyncio
import logging
import signal
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from copy import copy
from functools import partial
from typing import Any

from amqp.exceptions import MessageNacked
from celery import beat, schedules

from dkv import lowlevel
from dkv._compat.gevent import SharedEvent
from dkv.client import AsyncClient, Client, Invalid, Misconfigured
from dkv.recipes import AsyncScheduledRun, AsyncScheduledTask
from dkv.recipes._base import AsyncBackgroundRecipe, to_bytes
from dkv.recipes._blocking import run_into_future
from dkv.recipes._checks import check_count
from dkv.recipes._scheduled_task.changes import ChangeFeed
from dkv.recipes._scheduled_task.entry_list import EntryList
from dkv.recipes._scheduled_task.slots import Slot, Slots

__all__ = ["Scheduler"]

_logger = logging.getLogger(__name__)
# The entry that this thread or greenlet is sending. An override may pass on a renamed copy of it.
_entry_name: ContextVar[str] = ContextVar("entry_name")

# With 5 s between the attempts, this outlasts a broker that is down for more than an hour.
_DEFAULT_MAX_ATTEMPTS = 1_000
# How long a shutdown waits for the broker. Docker kills a container after 10 s.
_SHUTDOWN_TIMEOUT_S = 5.0
_WARNING_INTERVAL_S = 60.0
_ADVICE = "use a simpler crontab, and let the task decide whether there is work"
# The number of values that each field of a `crontab` can have, in cron's order.
_FIELD_SIZES = {"minute": 60, "hour": 24, "day_of_month": 31, "month_of_year": 12, "day_of_week": 7}


class Scheduler(beat.Scheduler):  # type: ignore[misc]
    """Sends each due task from one of the beats that have the same `beat_dkv_prefix`.

    Beat constructs this class. It finds the cluster as `Client()` does.

    **Removed entries.** The beats keep the names of their entries in the key `.beat-entries` under
    the prefix, to tell a removed entry from a missed run. A run is not made up if it was due after
    a beat had started without the entry, and those with it had stopped. It is made up if it was
    due:

    - while all beats were down, and the last one had the entry;
    - while only beats from before the entry was added were up, if that lasts less than an hour;
    - before the key existed, if the first beat to start has the entry.

    **RabbitMQ.** Beat turns on publisher confirms, unless `broker_transport_options` has a value
    for `confirm_publish`. So a send fails with `MessageNacked` if the broker rejects the task, and
    waits while an alarm blocks publishers. Each send also declares its queue, in case that has been
    deleted.

    **Threads.** Two sends can be in progress, each with its own connections. So overrides of this
    class's methods, and the handlers of `before_task_publish` and `after_task_publish`, can run on
    two threads at once. If such a handler sends a task of its own, two sends can deadlock with
    `broker_pool_limit = 2`. Tools that wrap `apply_entry`, such as Sentry's `monitor_beat_tasks`,
    see each beat's first attempt at a run.

    **Delays.** Failing entries are sent separately, so only an entry's first failure delays the
    healthy ones. If Redis is down, that takes about 20 seconds per entry. With `broker_pool_limit =
    1`, all entries wait for each other. If one beat's sends hang, the other beats send the rest,
    and an entry that waits uses no attempt. If a beat is killed in a burst, up to 16 entries wait
    for up to 10 seconds.

    Waiting behind other entries does not count towards `beat_cron_starting_deadline`, but a beat
    that starts after that deadline skips the runs that are still waiting.

    **Shutdown.** On SIGTERM or SIGINT, beat waits five seconds for the sends in progress, which
    then count as interrupted. With `worker --beat`, the worker decides when to stop its beat.

    **Entries.** A field of a `crontab` counts as cron's `*` only if it has all its values, so
    `crontab(minute="*/15", hour=2)` has fixed times when daylight saving changes. Like plain beat,
    this adds the entry `celery.backend_cleanup` if results do not expire by themselves;
    `result_expires = None` keeps them.
    """

    # A tick costs nothing, and beat answers its liveness probe only while ticks are recent.
    max_interval = 5

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._tasks: list[AsyncBackgroundRecipe] | None = None
        self._resources = ExitStack()
        # For each entry, the due time of the last run that went through `apply_entry`.
        self._applied_runs: dict[str, float] = {}
        # For each entry, the error of its current send. Two entries can be sent at once.
        self._send_errors: dict[str, Exception] = {}
        self._is_amqp = False
        # Wrap the method instead of overriding it, to see the errors of a subclass's override too.
        self.apply_async: Callable[..., Any] = self._apply_and_keep_error
        super().__init__(*args, **kwargs)
        self._prefix = _read_prefix(self.app.conf)
        _enable_publisher_confirms(self.app)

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

        Later calls wait for `max_interval` seconds, or until a signal tells beat to stop.

        Returns:
            The seconds until the next call, which are 0.

        Raises:
            Misconfigured: No cluster is configured, or entries have unsupported schedules.
            Exception: The error that has stopped a task. Beat then exits, instead of idling.
        """
        with _defer_signals() as signalled:
            if self._tasks is None:
                self._tasks = self._start_tasks()
            else:
                signalled.wait(self.max_interval)
        for task in self._tasks:
            if task.error is not None:
                raise task.error
        return 0

    def close(self) -> None:
        """Give the sends five seconds to finish, record their outcomes, and disconnect."""
        with _defer_signals():
            self._resources.close()
        super().close()

    def _apply_and_keep_error(self, entry: Any, *args: Any, **kwargs: Any) -> Any:
        """Call the class's `apply_async`, and keep the error that `apply_entry` hides."""
        try:
            with ExitStack() as stack:
                if self._is_amqp and not args and kwargs.get("producer") is None:
                    producer = stack.enter_context(self.app.producer_or_acquire())
                    # Kombu declares a queue once per connection. If the queue has been deleted
                    # since, RabbitMQ confirms the task, and drops it.
                    producer.connection.declared_entities.clear()
                    kwargs["producer"] = producer
                return type(self).apply_async(self, entry, *args, **kwargs)  # type: ignore[misc]
        except Exception as error:
            self._send_errors[_entry_name.get(entry.name)] = error
            raise

    def _start_tasks(self) -> list[AsyncBackgroundRecipe]:
        _enable_publisher_confirms(self.app)  # A handler of `beat_init` may have changed settings.
        self._is_amqp = _uses_amqp(self.app)
        with ExitStack() as stack:
            background = lowlevel.background_runner(stack.enter_context(Client()))
            sender = _SendPool(background, self.app.conf.broker_pool_limit)
            stack.callback(sender.close)
            entries = self._create_tasks(background.kv, sender)
            entry_list = EntryList(background.kv, self._prefix, entries)
            feed = ChangeFeed(background.kv, to_bytes(self._prefix))
            for name, entry in entries.items():
                entry._share_feed(feed)
                entry._omit_absent_runs(entry_list.entries[name])
            tasks = [feed, entry_list, *entries.values()]
            stack.callback(background.run_cleanup, partial(_close_tasks, tasks, sender))
            for task in tasks:
                background.run(partial(task.start, wait=False))
            self._resources = stack.pop_all()
        return tasks

    def _create_tasks(self, kv: AsyncClient, sender: _SendPool) -> dict[str, AsyncScheduledTask]:
        max_attempts = _read_setting(self.app.conf, "beat_dkv_max_attempts", _DEFAULT_MAX_ATTEMPTS)
        check_count("beat_dkv_max_attempts", max_attempts)
        tasks = {}
        refusals = []
        for name, entry in self.schedule.items():
            send = partial(sender.send, name, partial(self._send, entry))
            try:
                options = self._translate(entry.schedule) | {"max_attempts": max_attempts}
                task = AsyncScheduledTask(kv, f"{self._prefix}{name}", send, **options)
                task._share_slots(sender.slots)
                tasks[str(name)] = task
            except (Invalid, Misconfigured) as error:
                refusals.append(f"\n  {name!r}: {error}")
        if refusals:
            raise Misconfigured(f"cannot schedule these entries:{''.join(refusals)}")
        return tasks

    def _translate(self, schedule: Any) -> dict[str, Any]:
        """Return the options of a scheduled task for one of Celery's schedules."""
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

    def _send(self, entry: Any, due_s: float) -> None:
        """Send an entry's task on a sender's thread. Raise if that fails, so it is retried."""
        self.app.set_current()  # `current_app` is per thread.
        _entry_name.set(entry.name)
        self._send_errors.pop(entry.name, None)
        if self._applied_runs.get(entry.name) == due_s:
            self.apply_async(entry, advance=False)
        else:
            # Monitoring tools wrap `apply_entry`, and take each call for a new run.
            self._applied_runs[entry.name] = due_s
            _unshare_headers(entry)
            self.apply_entry(entry)
        if (error := self._send_errors.get(entry.name)) is None:
            return
        if _is_rejection(error):  # Celery's error gives no reason for this.
            raise MessageNacked(
                f"the broker has rejected the task of {entry.name!r}; see whether its queue is full"
            ) from error
        raise error


class _SendPool:
    """One thread for each slot, and no more, because Celery opens connections for each thread.

    Attributes:
        slots: A task holds one of these from before its claim until `send` has ended.
    """

    def __init__(self, background: lowlevel.BackgroundRunner, pool_limit: int | None) -> None:
        healthy = Slot()
        # With only one connection, a second send would wait for it after its claim.
        self.slots = Slots(healthy, failing=healthy if pool_limit == 1 else Slot())
        self._threads = [_SendThread(background) for _ in set(self.slots)]

    async def send(
        self, name: str, function: Callable[[float], None], run: AsyncScheduledRun
    ) -> None:
        """Use the first idle thread, so that the second connects only once two sends overlap."""
        thread = next(thread for thread in self._threads if thread.is_idle)
        await thread.send(name, function, run)

    def abandon(self) -> None:
        """Stop waiting for the sends in progress. Their attempts then count as interrupted."""
        for thread in self._threads:
            thread.abandon()

    def close(self) -> None:
        """Let the threads end, without waiting for them."""
        for thread in self._threads:
            thread.close()


class _SendThread:
    """A thread that uses the broker, or under gevent a greenlet.

    Unlike an executor's thread, it lets the process exit if the broker never replies.
    """

    def __init__(self, background: lowlevel.BackgroundRunner) -> None:
        self._jobs: deque[Callable[[], None]] = deque()
        self._wakeup = background.create_event()
        self._is_closed = False
        self._result: asyncio.Future[None] | None = None
        background.callback_starter(daemon=True)(self._serve)

    @property
    def is_idle(self) -> bool:
        """Whether the last send has ended."""
        return self._result is None or self._result.done()

    async def send(
        self, name: str, function: Callable[[float], None], run: AsyncScheduledRun
    ) -> None:
        """Call `function` with the run's Unix due time, and wait until it ends or is abandoned."""
        result = self._result = asyncio.get_running_loop().create_future()
        self._jobs.append(partial(run_into_future, partial(function, run.due.timestamp()), result))
        self._wakeup.set()
        while not result.done():
            # A lost lease cancels this, but the thread stays busy, and its send may still succeed.
            with suppress(asyncio.CancelledError):
                await asyncio.wait([result], timeout=_WARNING_INTERVAL_S)
                if not result.done():
                    _logger.warning(
                        "sending %r still waits for the broker or the result store, which can hold "
                        "up this beat's other tasks; check both, or restart this beat",
                        name,
                    )
        result.result()

    def abandon(self) -> None:
        """Stop waiting for a send that is in progress."""
        if self._result:
            self._result.cancel()

    def close(self) -> None:
        """Let the thread end, without waiting for it."""
        self._is_closed = True
        self._wakeup.set()

    def _serve(self) -> None:
        while not self._is_closed:
            self._wakeup.wait()
            self._wakeup.clear()
            while self._jobs:
                self._jobs.popleft()()


async def _close_tasks(tasks: list[AsyncBackgroundRecipe], sender: _SendPool) -> None:
    """Close all tasks at once, so that none takes over the slot of one that has stopped."""
    timer = asyncio.get_running_loop().call_later(_SHUTDOWN_TIMEOUT_S, sender.abandon)
    await asyncio.gather(*(task.close() for task in tasks))
    timer.cancel()


@contextmanager
def _defer_signals() -> Iterator[threading.Event]:
    """Deliver SIGTERM and SIGINT only after the block, and yield an event that they set.

    Celery's handler calls `close`, which must wait. But under gevent, a handler can run in the hub,
    which cannot wait, or in the greenlet that it would wait for. And the beat of `worker --beat`
    dies at once of a second signal, which it gets when systemd signals the worker too.
    """
    signalled = SharedEvent()
    pending: dict[int, None] = {}

    def defer(signum: int, _frame: object) -> None:
        pending[signum] = None
        signalled.set()

    # Only the main thread has handlers, and Python could not restore one that C code has set.
    is_main_thread = threading.current_thread() is threading.main_thread()
    handlers = {
        signum: signal.signal(signum, defer)
        for signum in (signal.SIGTERM, signal.SIGINT)
        if is_main_thread and signal.getsignal(signum) is not None
    }
    try:
        yield signalled
    finally:
        for signum, handler in handlers.items():
            signal.signal(signum, handler)
        for number in pending:
            signal.raise_signal(number)


def _uses_amqp(app: Any) -> bool:
    return bool(app.connection_for_write().transport.driver_type == "amqp")


def _enable_publisher_confirms(app: Any) -> None:
    """Make a send wait until RabbitMQ has the task, unless the application has made a choice."""
    options = app.conf.broker_transport_options
    # Other brokers do not know the option, and SQLAlchemy's transport would fail on it.
    if "confirm_publish" in options or not _uses_amqp(app):
        return
    # In Celery 5.6, a Django setting would overrule a new dictionary.
    options["confirm_publish"] = True
    # Celery keeps the pools that it has used, with their options, and cannot be asked to drop them.
    app._pool = app.amqp._producer_pool = None


def _is_rejection(error: BaseException | None) -> bool:
    """Return whether the broker has rejected a task. Both Kombu and Celery wrap that error."""
    while error is not None and not isinstance(error, MessageNacked):
        error = error.__context__
    return error is not None


def _unshare_headers(entry: Any) -> None:
    """Give an entry its own headers, because Sentry stores there the check-in for its retries."""
    entry.options = dict(entry.options)
    if "headers" in entry.options:
        entry.options["headers"] = copy(entry.options["headers"])


def _read_setting(settings: Any, name: str, default: Any = None) -> Any:
    # Celery finds the second spelling only if the application has `namespace="CELERY"`.
    return settings.get(name, settings.get(f"CELERY_{name.upper()}", default))


def _read_prefix(settings: Any) -> str:
    prefix = _read_setting(settings, "beat_dkv_prefix")
    if not prefix or not isinstance(prefix, str):
        raise Misconfigured(
            "this application needs a key prefix of its own; set "
            'app.conf.beat_dkv_prefix = "schedules/shop/", or in the Django settings '
            'CELERY_BEAT_DKV_PREFIX = "schedules/shop/"'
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
