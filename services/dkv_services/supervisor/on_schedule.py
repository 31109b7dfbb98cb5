"""Run an external command as the function of a scheduled task."""

import asyncio
import signal
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from dkv._host.signals import receive_signals
from dkv._text.escaping import escape
from dkv.client import AsyncClient
from dkv.recipes import AsyncScheduledRun, AsyncScheduledTask
from dkv_services.supervisor.guarded_command import GuardedCommand
from dkv_services.supervisor.with_lock import LEFTOVERS_MESSAGE, time_until_sigterm
from dkv_services.tool_errors import OutcomeUnknownError, ProgramFailedError


class ScheduleRunner:
    """Runs a command for each attempt that this process claims.

    Args:
        name: The name of the task.
        command: The program and its arguments.
        ttl_s: The TTL of a run's lease.
        grace_s: The time between SIGTERM and SIGKILL.
        log: Receives the messages that the task does not log itself.
    """

    def __init__(
        self,
        name: bytes,
        command: list[str],
        *,
        ttl_s: float,
        grace_s: float,
        log: Callable[[str], None],
    ) -> None:
        self._name = name
        self._argv = command
        self._ttl_s = ttl_s
        self._grace_s = grace_s
        self._log = log
        self._task: asyncio.Task[Any] | None = None
        self._has_second_signal = False

    async def run(self, client_options: dict[str, Any], task_options: dict[str, Any]) -> None:
        """Follow the schedule until a signal arrives, and let a run finish until another does.

        Args:
            client_options: Keyword arguments for `AsyncClient`.
            task_options: Keyword arguments for `AsyncScheduledTask`, with `cron` and `timezone`.

        Raises:
            Invalid: The schedule or another option is invalid.
        """
        self._task = asyncio.current_task()
        receive_signals(asyncio.get_running_loop(), self._handle_signal)
        with suppress(asyncio.CancelledError):
            async with AsyncClient(**client_options) as client:
                task = AsyncScheduledTask(
                    client, self._name, self._run_command, ttl=self._ttl_s, **task_options
                )
                self._log(
                    f"waiting for the next run of '{escape(self._name)}', on the schedule "
                    f"'{task_options['cron']}' ({task_options['timezone']})"
                )
                await task.run(wait=False)

    def _handle_signal(self, signum: int) -> None:
        assert self._task is not None
        name = signal.Signals(signum).name
        if self._task.cancelling():
            # A second cancellation would close the client before the command's processes are gone.
            self._log(f"stopping at once after {name}")
            self._has_second_signal = True
        else:
            self._log(f"stopping after {name}; a run in progress may finish until a second signal")
            self._task.cancel()

    async def _run_command(self, run: AsyncScheduledRun) -> None:
        """Return or raise only when the command's processes are gone, as that frees the lock."""
        must_stop = False

        def get_remaining_s() -> float:
            if must_stop or self._has_second_signal:
                return 0
            return time_until_sigterm(run.remaining, self._ttl_s, self._grace_s)

        variables = {
            "DKV_RUN_DUE": run.due.isoformat(),
            "DKV_RUN_ATTEMPT": str(run.attempt),
            "DKV_LOCK_TOKEN": str(run.token),
        }
        command = GuardedCommand(self._argv, variables, get_remaining_s, self._grace_s)
        outcome = asyncio.create_task(command.wait())
        reason = "its lease was lost, or not renewed in time"
        try:
            await asyncio.wait([outcome])
        except asyncio.CancelledError:  # The task cancels its function at most once.
            if get_remaining_s():
                reason = "it did not finish within --shutdown-timeout"
            must_stop = True
            command.send_deadline()
        report = await outcome
        if self._has_second_signal and not must_stop:
            reason = "dkvctl has received a second signal"
        program = escape(self._argv[0])
        # Many programs exit with code 0 on SIGTERM, although their work is incomplete.
        if report.timed_out:
            raise OutcomeUnknownError(f"{program} was terminated, because {reason}")
        if report.killed_processes:
            self._log(LEFTOVERS_MESSAGE)
        if report.exit_code:
            raise ProgramFailedError(f"{program} exited with code {report.exit_code}")
