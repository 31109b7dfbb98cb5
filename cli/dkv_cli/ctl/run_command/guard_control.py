"""The side of `dkvctl`: start the guard, move its deadline, and read how the command has ended."""

import asyncio
import math
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress

from dkv.host.memory_file import create_memory_file
from dkv_cli.ctl.argument_parsing import not_started
from dkv_cli.ctl.run_command import guard
from dkv_cli.ctl.run_command.signals import Bystander
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_note

_SENDER_S = 0.05  # `timeout` and systemd signal one process after the other


class Guarded:
    """A running command. `left` returns the seconds until it must get SIGTERM; SIGKILL follows
    `grace` seconds later. `given` is its standard input; None: that of dkvctl."""

    def __init__(
        self,
        command: list[str],
        variables: dict[str, str],
        left: Callable[[], float],
        grace: float,
        given: bytes | None = None,
    ) -> None:
        self._name = command[0]
        self._left = left
        self._others: list[int] | None = None
        if left() < math.inf:  # else the command may leave processes behind
            self._others = guard.descendants()  # of a shell that has replaced itself by dkvctl
            guard.adopt_orphans()
        (orders, self._orders), (self._reports, reports) = os.pipe(), os.pipe()
        os.set_blocking(self._orders, False)
        for pipe in (orders, reports):
            os.set_inheritable(pipe, True)
        numbers = map(str, (orders, reports, grace, self._deadline()))
        stdin = None if given is None else create_memory_file(given)
        self._guard = subprocess.Popen(
            [sys.executable, "-P", "-S", guard.__file__, *numbers, *command],
            stdin=stdin,
            env=guard.given_environment()
            | {os.fsencode(name): os.fsencode(value) for name, value in variables.items()},
            close_fds=False,  # the command may name inherited files, as in <(…)
        )
        for handle in filter(None, (orders, reports, stdin)):
            os.close(handle)
        self._bystander = Bystander()
        self._signals: dict[int, asyncio.TimerHandle] = {}  # not yet passed on
        self._signals_of_job: set[int] = set()

    def send_deadline(self, number: int = 0, is_for_job: bool = False) -> None:
        """Tell the guard the present deadline, and a signal that dkvctl has got."""
        if self._guard.returncode is None:
            with suppress(BrokenPipeError, BlockingIOError):
                os.write(self._orders, guard.ORDER.pack(self._deadline(), number, is_for_job))

    def pass_on(self, number: int) -> None:
        """See to it that the command gets a signal once, which dkvctl has just got."""

        def decide() -> None:
            del self._signals[number]
            before = self._bystander
            self._bystander = Bystander()
            self._signals_of_job |= before.leave()
            self.send_deadline(number, number in self._signals_of_job)
            self._signals_of_job.discard(number)

        if number not in self._signals and self._guard.returncode is None:
            self.send_deadline()
            self._signals[number] = asyncio.get_running_loop().call_later(_SENDER_S, decide)

    async def wait(self) -> int | None:
        """Wait until all processes of the command have ended. Returns its exit code, or None if its
        time was over."""
        reading = asyncio.create_task(asyncio.to_thread(os.read, self._reports, guard.REPORT.size))
        while not reading.done():
            self.send_deadline()
            await asyncio.wait([reading], timeout=guard.POLL_S)
        for timer in self._signals.values():
            timer.cancel()
        self._bystander.leave()
        self._guard.wait()
        for pipe in (self._orders, self._reports):
            os.close(pipe)
        if not reading.result():
            await self._kill_orphans()
            message = f"the process that guards {self._name} has died, so the command was killed"
            raise CommandError(f"{message}: check what it has left undone", Exit.UNKNOWN)
        code, is_cut_short, had_rest = guard.REPORT.unpack(reading.result())
        if code < 0:
            raise not_started(self._name, os.strerror(-code))
        if had_rest and not is_cut_short and self._others is not None:
            print_note("the command has left processes behind; they were ended before the release")
        return None if is_cut_short else int(code)

    def _deadline(self) -> float:
        return guard.now() + self._left()  # in this order, so that a pause makes it earlier

    async def _kill_orphans(self) -> None:
        while self._others is not None and (pids := guard.descendants(self._others)):
            guard.send(signal.SIGKILL, *pids)
            await asyncio.sleep(guard.POLL_S)
            for pid in pids:
                with suppress(ChildProcessError):
                    os.waitpid(pid, os.WNOHANG)
