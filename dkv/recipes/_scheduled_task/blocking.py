"""The scheduled task and its control for `Client`."""

import threading
from collections.abc import Callable

from dkv.client import Client
from dkv.lowlevel import BackgroundRunner
from dkv.recipes._base import Key
from dkv.recipes._blocking import get_background
from dkv.recipes._function_recipe import BaseLeadership, FunctionRecipe
from dkv.recipes._scheduled_task.blocking_control import BaseScheduleControl
from dkv.recipes._scheduled_task.control import AsyncScheduleControl
from dkv.recipes._scheduled_task.task import AsyncScheduledRun, AsyncScheduledTask


class ScheduledRun(BaseLeadership):
    """One attempt of a run, which a `ScheduledTask` passes to its function.

    Attributes:
        due: When the run was due, as an aware datetime in the task's time zone.
        attempt: The number of this attempt, from 1.
        requested_by: The user that has triggered the run, or None if it is a scheduled one. A
            triggered run is due when it was requested.
        stopping: A `threading.Event` that is set when the function must end, because the lease is
            lost, `close` was repeated or interrupted, or `shutdown_timeout` has passed. A function
            that returns has finished the run, so raise an exception to give up.
    """

    def __init__(self, background: BackgroundRunner, inner: AsyncScheduledRun) -> None:
        super().__init__(inner)
        self.due = inner.due
        self.attempt = inner.attempt
        self.requested_by = inner.requested_by
        self.stopping = background.create_event(set_on_fork=True)


class ScheduledTask(FunctionRecipe[AsyncScheduledTask]):
    """Runs a function on a schedule, on one of the replicas that have started this task.

    The last run is recorded in dkv, so a run that is due during a deployment or an outage is made
    up. Of several missed runs, only the latest is. By default, no run starts twice::

        task = ScheduledTask(kv, "schedules/invoices", send_invoices, cron="0 2 * * *")
        task.start(wait=False)

    Closing the task lets a run in progress finish, under its lock. A second `close`, or
    interrupting the first, as with Ctrl-C, tells the function to stop. Close the task before its
    client, whose closing stops a run.

    **Cron expressions** have at most 1,000 characters, and cronsim evaluates them. If the minute or
    the hour starts with `*`, the task runs whenever the local time matches, and so in both of the
    hours that daylight saving repeats. Where daylight saving skips midnight, as in Cairo or
    Santiago, cronsim can err on that day for such a task on one weekday, as in `0 */6 * * 0`. With
    `seconds_first`, the hour must be `*` outside UTC. Note that croniter puts the seconds last.

    **Claims.** A replica takes a lock, claims the run in the record, and calls the function. If it
    is closed or held up before that call, it gives the claim back, which uses no attempt. If dkv is
    down when the function ends, the replica records the outcome later, unless another attempt has
    been claimed. `close` tries that for one client timeout.

    A replica that dies between runs delays nothing. A replica logs a warning if another keeps
    running the task on a different schedule.

    **Clocks.** The task follows a step of the wall clock, or a wake from suspend, within a second.
    The recorded due time never decreases. A replica whose clock is ahead starts runs early, by up
    to 60 seconds. If it is further ahead of dkv's leader, it logs both clocks and waits. A leader
    whose clock is that far behind thus delays all runs.

    **The record** is a JSON object, whose times are in UTC:

    - `schedule`: that of the replica that has last started, or claimed a run.
    - `since`: the time up to which runs are not made up, which is the schedule's start or the end
      of a pause.
    - `next_due`: the next due time. If it is well in the past, no replica is up, a run is taking
      long, or the task is paused.
    - `last_run` and `triggered_run`: the latest attempt of each kind, if any, with the fields of
      `RunAttempt`. `triggered_last` says whether the second was claimed after the first.
    - `skipped`: the `first` and `last` due times of the latest span of skipped runs.
    - `previous_failure`: the last attempt before the latest one that has failed or was interrupted.
      It is absent once an attempt has succeeded.

    Deleting the record does not repeat a run. Reverting that one key does, if a replica starts
    before the next run is due. The task's locks are `name/.running`, and `name/.starting` while it
    stores a new schedule. Pauses and requests are under `name/.control/`.

    Args:
        kv: The client, which needs write access to the key `name` and the prefix `name/`.
        name: The key of the task's record. `start` raises `Invalid` if it holds anything else, or
            if another task of this name is running on this client.
        function: Called with a `ScheduledRun`, on a separate thread. If it raises, the exception is
            logged, and the attempt has failed.
        cron: A cron expression with five fields, or a name such as "@daily".
        seconds_first: Whether `cron` has six fields, of which the first is the seconds.
        every: Instead of `cron`, run at each multiple of this many seconds since the Unix epoch.
        timezone: The time zone of `cron`, such as "Europe/Berlin".
        ttl: Seconds after which the others notice that a replica has died in mid-run. If dkv is
            unreachable for most of this time, the function is told to stop.
        max_attempts: How often a run may start if its function raises or its process dies. Retries
            end when the next run is due.
        retry_delay: Seconds between a failed attempt and the next.
        max_delay: Skip a run whose first attempt would be more than this many seconds late.
            Default: no limit.
        shutdown_timeout: Seconds for which closing the task lets a run continue, before it tells
            the function to stop. Default: no limit.

    Raises:
        Invalid: `name` is empty, a number is out of range, or the schedule or time zone is invalid.
    """

    def __init__(
        self,
        kv: Client,
        name: Key,
        function: Callable[[ScheduledRun], object],
        *,
        cron: str | None = None,
        seconds_first: bool = False,
        every: float | None = None,
        timezone: str = "UTC",
        ttl: float = 10.0,
        max_attempts: int = 1,
        retry_delay: float = 5.0,
        max_delay: float | None = None,
        shutdown_timeout: float | None = None,
    ) -> None:
        background = get_background(kv, self)
        inner = AsyncScheduledTask(
            background.kv,
            name,
            self._run_attempt,
            cron=cron,
            seconds_first=seconds_first,
            every=every,
            timezone=timezone,
            ttl=ttl,
            max_attempts=max_attempts,
            retry_delay=retry_delay,
            max_delay=max_delay,
            shutdown_timeout=shutdown_timeout,
        )
        super().__init__(background, inner, function)

    def _call_function(self, argument: object, stopping: threading.Event) -> None:
        try:
            super()._call_function(argument, stopping)
        except SystemExit as error:
            if error.code:  # Many commands, such as click's, also exit when they succeed.
                raise

    async def _run_attempt(self, inner: AsyncScheduledRun) -> None:
        run = ScheduledRun(self._background, inner)
        await self._run_function(run, run.stopping)


class ScheduleControl(BaseScheduleControl):
    """Checks, pauses and triggers a scheduled task, a command of `dkvctl cron` or a beat entry.

    It works in any process, and does not need the task's code::

        invoices = ScheduleControl(kv, "schedules/invoices")
        print(invoices.status().next_due)
        invoices.pause(12 * 3600)
        invoices.run()

    **A pause** holds from the moment `pause` returns. Its runs are not made up even if no replica
    was up, because the latest 17 pauses are kept. Deleting a pause's key can make up a run, so use
    `resume`. Pausing again does not reset a pause's age.

    When a pause ends and no run was due in it, a retry or a late run that it has held up starts.
    Otherwise the retries end, and the late run is recorded as skipped. An earlier failure then
    fails the check again, and a run is overdue only from the end of the pause.

    That end is set by the clock of the host that pauses or resumes, and each replica compares it
    with its own. A pause survives a restore, and also an import, which makes the importer its
    author.

    **Each request** of `run` gets its own run, ahead of a scheduled run that is due. `max_delay`
    does not apply. If the replica gives its claim back, the next one that is free runs it. If the
    caller is killed or cut off, its request can be claimed for 10 more seconds.

    **The check** goes by the caller's clock. After a deployment that changes the schedule, it can
    use the old one until an updated replica starts a run or restarts. A failure that is followed by
    a success between two checks goes unseen.

    Args:
        kv: The client, which needs to read the key `name` and the prefix `name/`. To pause or
            trigger the task, it needs to write that prefix.
        name: The name of the task.

    Raises:
        Invalid: `name` is empty.
    """

    def __init__(self, kv: Client, name: Key) -> None:
        self._background = get_background(kv, self)
        self._inner = AsyncScheduleControl(self._background.kv, name)
