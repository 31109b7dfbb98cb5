"""Methods of `ScheduleControl`. Do not edit: `make regenerate` generates them from `control.py`."""

# ruff: noqa: I001

from dkv import lowlevel
from dkv._pause import Pause
from dkv.recipes._scheduled_task.check import DEFAULT_MAX_OVERDUE_S
from dkv.recipes._scheduled_task.check import ScheduleHealth
from dkv.recipes._scheduled_task.control import AsyncScheduleControl
from dkv.recipes._scheduled_task.control import TriggeredRun
from dkv.recipes._scheduled_task.status import ScheduleStatus
from functools import partial


class BaseScheduleControl:
    """The base class of `ScheduleControl`."""

    _background: lowlevel.BackgroundRunner
    _inner: AsyncScheduleControl

    def status(self) -> ScheduleStatus:
        """Read the status: the latest run, the next due time and any pause.

        Returns:
            The status. If there is no such task, its `outcome` is "missing".
        """
        return self._background.run(partial(self._inner.status))

    def check(
        self, *, max_overdue: float = DEFAULT_MAX_OVERDUE_S, max_duration: float | None = None
    ) -> ScheduleHealth:
        """Check the schedule, for monitoring.

        It fails if its record is missing or damaged, if its latest run was skipped, if no attempt
        has succeeded since one failed or was interrupted, or if it exceeds a limit. During a pause,
        it fails only for `max_duration`, or once a pause without an end is a day old.

        Args:
            max_overdue: Seconds for which a run may be due without starting.
            max_duration: Seconds for which a run may be in progress. Default: no limit.

        Returns:
            The status and its problems. The result is true if there are none.

        Raises:
            Invalid: A limit is negative.
        """
        return self._background.run(
            partial(self._inner.check, max_overdue=max_overdue, max_duration=max_duration)
        )

    def pause(self, duration: float | None = None) -> Pause:
        """Let no scheduled run or retry start. A run in progress continues.

        Runs that are due during the pause are not made up. If the task is already paused, this
        replaces the end and the author of that pause.

        Args:
            duration: Seconds until the pause ends by itself. Default: it lasts until `resume`.

        Returns:
            The pause.

        Raises:
            ScheduleNotFound: There is no such task.
            Invalid: `duration` is not positive, or the task's key holds something else.
        """
        return self._background.run(partial(self._inner.pause, duration))

    def resume(self) -> bool:
        """End the pause. The task continues with its next due time.

        Returns:
            Whether the task was paused.

        Raises:
            ScheduleNotFound: There is no such task.
            Invalid: The task's key holds something else.
        """
        return self._background.run(partial(self._inner.resume))

    def run(self, *, timeout: float | None = None) -> TriggeredRun:
        """Ask for an extra run, also during a pause, and wait until a replica has taken it up.

        The run gets one attempt, and moves no due time. If the call is cancelled or interrupted,
        the request is withdrawn, unless it has been taken up.

        Args:
            timeout: Seconds to wait. By default, the call waits for a run that is in progress,
                however long that takes, and then for 30 seconds.

        Returns:
            The run, which may not have finished. The task's record gets its outcome.

        Raises:
            RunNotStarted: No replica has taken the request up in time.
            ScheduleNotFound: There is no such task.
            Invalid: `timeout` is negative, or the task's key holds something else.
            Uncertain: The run may have started, or may yet start.
        """
        return self._background.run(partial(self._inner.run, timeout=timeout))
