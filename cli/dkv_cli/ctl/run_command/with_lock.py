"""Acquire a lock, hold it for a command or until a signal, and release it.

A lock is an election with an empty value, so both commands use `AsyncElection`.
"""

import asyncio
import sys
from typing import Any, NamedTuple

import click

from dkv.client import AsyncClient, AsyncElection, LeaseLost
from dkv.formatting.text import escape
from dkv_cli.ctl.run_command.guard_control import Guarded
from dkv_cli.ctl.run_command.signals import receive_signals
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_note, print_result

# The library gives a lock up after 90 % of its TTL. It lasts for this much longer even if clocks
# differ by 5 %, and SIGKILL comes then.
MARGIN = 0.05
_QUIET_S = 1.0  # a person is told of a longer wait


class Claim(NamedTuple):
    """What was typed. `what` is "lock" or "leadership"; times are seconds."""

    what: str
    name: bytes
    value: bytes
    command: list[str]
    ttl: float
    timeout: float | None
    grace: float


class Holder:
    """One run of `dkvctl lock` or `dkvctl elect`. `form` is the output format."""

    def __init__(self, claim: Claim, form: str) -> None:
        self._claim = claim
        self._form = form
        self._title = f"the {claim.what} `{escape(claim.name)}`"
        self._command: Guarded | None = None
        self._task: asyncio.Task[int] | None = None

    async def run(self, options: dict[str, Any]) -> int:
        """Return the exit code. `options` are those of a client."""
        receive_signals(self._signalled)
        async with AsyncClient(**options) as kv:
            lock = kv.election(self._claim.name, ttl=self._claim.ttl, on_lost=self._lost)
            self._task = asyncio.create_task(self._hold(lock))
            try:
                return await self._task
            except asyncio.CancelledError:
                raise click.Abort from None
            finally:
                await lock.resign()

    async def _hold(self, lock: AsyncElection) -> int:
        claim = self._claim
        token = await self._acquire(lock)
        if claim.command:
            earlier = max(claim.grace - MARGIN * claim.ttl, 0)

            def left() -> float:
                return max(lock.remaining - earlier, 0)

            self._command = Guarded(
                claim.command, {"DKV_LOCK_TOKEN": str(token)}, left, claim.grace
            )
            if (code := await self._command.wait()) is not None:
                return code
        else:
            message = f"{escape(claim.name)}  {claim.what} held, token {token}"
            print_result(
                self._form,
                {"name": claim.name, "token": token},
                str(token) if self._form == "raw" else message,
            )
            await lock.lost.wait()
        raise self._loss(lock)

    async def _acquire(self, lock: AsyncElection) -> int:
        timer = asyncio.get_running_loop().call_later(_QUIET_S, self._note_wait)
        try:
            token = await lock.campaign(self._claim.value, self._claim.timeout)
        finally:
            timer.cancel()
        if not token:
            advice = "try again later, or allow a longer --timeout"
            raise CommandError(f"{self._title} was not free in time: {advice}", Exit.UNMET)
        return token

    def _note_wait(self) -> None:
        if sys.stderr.isatty():
            print_note(f"waiting for {self._title}")

    def _signalled(self, number: int) -> None:
        if self._command is not None:
            self._command.pass_on(number)
        elif self._task is not None and not self._task.cancelling():
            self._task.cancel()

    def _lost(self, _lock: AsyncElection) -> None:
        if self._command is not None:
            self._command.send_deadline()

    def _loss(self, lock: AsyncElection) -> CommandError:
        why = "it was not renewed in time"
        try:
            lock.check()
        except LeaseLost as error:
            why = str(error)
        then = ". The command was ended: check what it has left undone" if self._command else ""
        return CommandError(f"{self._title} was lost: {why}{then}", Exit.UNKNOWN)
