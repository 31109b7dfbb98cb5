"""Hold a lock while an external command runs, or until a signal arrives.

A lock is an election whose value describes its holder, so both use `AsyncElection`.
"""

import asyncio
from collections.abc import Callable
from typing import Any, Literal, NamedTuple

from dkv import lowlevel
from dkv._host.signals import receive_signals
from dkv._text.escaping import escape
from dkv.client import AsyncClient, AsyncElection, AsyncPermit, LeaseLost, RequestError
from dkv_services.formatting.text import shorten
from dkv_services.supervisor.guarded_command import GuardedCommand
from dkv_services.tool_errors import AbortedError, OutcomeUnknownError, PreconditionError

# The client considers a lock lost once 90 % of its TTL has passed without a renewal. Half of the
# remaining 10 % allows for clocks that run at different rates. The other half is this margin,
# during which the cluster still keeps the lock. The command must be killed before the margin ends.
TTL_SAFETY_MARGIN = 0.05
LEFTOVERS_MESSAGE = "terminated background processes that the command left running"
_LONG_WAIT_S = 1.0
# The holder only adds detail to a message, so an outage must not delay that message for long.
_HOLDER_TIMEOUT_S = 2.0

LockKind = Literal["lock", "leadership"]


class LockRequest(NamedTuple):
    """Which lock to acquire, and what to run while it is held.

    Attributes:
        kind: The word for the lock in messages to the user.
        name: The name of the lock or election.
        value: The value that observers of the election see, or None for the host and process id.
        command: The program and its arguments. If empty, the lock is held until a signal arrives.
        ttl_s: The TTL of the lock's lease.
        timeout_s: How long to wait for the lock, or None for no limit.
        grace_s: The time between SIGTERM and SIGKILL if the lock is lost.
    """

    kind: LockKind
    name: bytes
    value: bytes | None
    command: list[str]
    ttl_s: float
    timeout_s: float | None
    grace_s: float

    @property
    def description(self) -> str:
        """The kind and name of the lock, for messages."""
        subject = "lock" if self.kind == "lock" else "leadership of"
        return f'{subject} "{escape(self.name)}"'


class LockRunner:
    """Acquires a lock, runs the command, and releases the lock.

    Args:
        request: The lock and the command.
        on_acquired: Called with the fencing token.
        log: Receives warnings, and one message if the lock has not been acquired after a second.
    """

    def __init__(
        self,
        request: LockRequest,
        *,
        on_acquired: Callable[[int], None],
        log: Callable[[str], None],
    ) -> None:
        self._request = request
        self._on_acquired = on_acquired
        self._log = log
        self._command: GuardedCommand | None = None
        self._permit: AsyncPermit | None = None
        self._task: asyncio.Task[int] | None = None

    async def run(self, client_options: dict[str, Any]) -> int:
        """Run the command under the lock.

        Args:
            client_options: Keyword arguments for `AsyncClient`.

        Returns:
            The command's exit code.

        Raises:
            PreconditionError: The lock was not acquired in time.
            OutcomeUnknownError: The lock was lost.
            AbortedError: A signal arrived while no command was running.
        """
        receive_signals(asyncio.get_running_loop(), self._handle_signal)
        async with AsyncClient(**client_options) as client:
            lock = client.election(
                self._request.name, ttl=self._request.ttl_s, on_lost=self._handle_loss
            )
            value = self._request.value
            if value is None:
                value = lowlevel.default_lock_value(client).encode()
            self._task = asyncio.create_task(self._hold(lock, value))
            try:
                return await self._task
            except asyncio.CancelledError:
                raise AbortedError("interrupted") from None
            finally:
                if self._permit is not None:
                    await self._permit.release()

    async def _hold(self, lock: AsyncElection, value: bytes) -> int:
        request = self._request
        permit = self._permit = await self._acquire(lock, value)
        self._on_acquired(permit.token)
        if not request.command:
            await permit.lost.wait()
            raise self._make_loss_error(permit)

        self._command = GuardedCommand(
            request.command,
            variables={"DKV_LOCK_TOKEN": str(permit.token)},
            get_remaining_s=lambda: time_until_sigterm(
                permit.remaining, request.ttl_s, request.grace_s
            ),
            grace_s=request.grace_s,
        )
        report = await self._command.wait()
        if report.timed_out:
            raise self._make_loss_error(permit)
        if report.killed_processes:
            self._log(LEFTOVERS_MESSAGE)
        return report.exit_code

    async def _acquire(self, lock: AsyncElection, value: bytes) -> AsyncPermit:
        notice = asyncio.create_task(self._report_long_wait(lock))
        try:
            permit = await lock.campaign(value, self._request.timeout_s)
        finally:
            notice.cancel()
        if permit is None:
            hint = "try again later, or increase --timeout"
            raise PreconditionError(
                f"could not acquire {self._request.description} within "
                f"{self._request.timeout_s:g}s{await _describe_holder(lock)}; {hint}"
            )
        return permit

    async def _report_long_wait(self, lock: AsyncElection) -> None:
        await asyncio.sleep(_LONG_WAIT_S)
        self._log(f"waiting for {self._request.description}{await _describe_holder(lock)}")

    def _handle_signal(self, signum: int) -> None:
        if self._command is not None:
            self._command.forward_signal(signum)
        elif self._task is not None and not self._task.cancelling():
            self._task.cancel()

    def _handle_loss(self, _permit: AsyncPermit) -> None:
        if self._command is not None:
            # A lost lock has no time remaining, so this makes the watchdog terminate the command.
            self._command.send_deadline()

    def _make_loss_error(self, permit: AsyncPermit) -> OutcomeUnknownError:
        reason = "its lease was not renewed in time"
        try:
            permit.check()
        except LeaseLost as error:
            reason = str(error)
        message = f"{self._request.description} was lost: {reason}"
        if self._command is not None:
            message += ". The command was terminated, so its work may be incomplete"
        return OutcomeUnknownError(message)


def time_until_sigterm(remaining_s: float, ttl_s: float, grace_s: float) -> float:
    """Return for how many seconds a command may run under a lock that has `remaining_s` left."""
    # If the grace period exceeds the safety margin, SIGTERM must be sent that much earlier.
    excess_grace_s = max(grace_s - TTL_SAFETY_MARGIN * ttl_s, 0)
    return max(remaining_s - excess_grace_s, 0)


async def _describe_holder(lock: AsyncElection) -> str:
    """Return a clause that names the holder, or "" if the holder is unknown."""
    try:
        holder = await lock.leader(timeout=_HOLDER_TIMEOUT_S)
    except RequestError:
        return ""
    if holder is None:
        return ""
    # The holder chooses the value, so it is set apart from the author, which the cluster verifies.
    value = f' as "{escape(shorten(holder.value))}"' if holder.value else ""
    return f", held by {escape(holder.author or 'anonymous')}{value}"
