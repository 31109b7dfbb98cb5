"""A task that runs in one process at a time: the leader of an election.

    async def clean_up(leadership: AsyncLeadership) -> None:
        while True:
            await kv.txn([leadership.held], [Do.delete_prefix("tmp/")])
            await asyncio.sleep(60)

    async with AsyncLeaderTask(kv, "shop/cleanup", clean_up):
        await serve()

The task repeats three steps: campaign, run the function until it finishes, and resign. Losing the
leadership or closing the task only tells the function to stop, and skips no step. Two runs of one
task therefore never overlap, and a successor does not start while a healthy leader cleans up.

Restarting the function without resigning would let a replica with a local fault stay the leader.
Stopping the task would leave the election without candidates after one error on each replica.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable
from typing import Any

from dkv import lowlevel
from dkv._compat import timers
from dkv._compat.failures import is_failure, ungroup_exit
from dkv.client import (
    AsyncClient,
    AsyncLeaderPermit,
    Client,
    Code,
    Invalid,
    RequestError,
    background_work,
)
from dkv.lowlevel import BackgroundRunner
from dkv.recipes._base import Key, LoggedFailure, RetryPause, logger, to_bytes, to_text
from dkv.recipes._blocking import (
    get_background,
)
from dkv.recipes._checks import check_has_run, to_exc_info
from dkv.recipes._function_recipe import AsyncFunctionRecipe, BaseLeadership, FunctionRecipe

# The limit of the backoff. A run that lasts this long also resets it.
_MAX_RESTART_DELAY_S = 30.0


class AsyncLeadership(BaseLeadership):
    """One period of leadership, which an `AsyncLeaderTask` passes to its function."""

    def __init__(self, permit: AsyncLeaderPermit) -> None:
        super().__init__(permit)
        self._permit = permit

    async def proclaim(self, value: Key) -> None:
        """Publish a new value for the rest of this leadership.

        Args:
            value: The new value.

        Raises:
            LeaseLost: The leadership is over.
        """
        await self._permit.proclaim(value)


class Leadership(BaseLeadership):
    """One period of leadership, which a `LeaderTask` passes to its function.

    Attributes:
        stopping: A `threading.Event` that is set when the function must return, because the
            leadership is lost or the task is being closed.
    """

    def __init__(self, background: BackgroundRunner, inner: AsyncLeadership) -> None:
        super().__init__(inner)
        self.stopping = background.create_event(set_on_fork=True)
        self._background = background
        self._inner = inner

    def proclaim(self, value: Key) -> None:
        """Publish a new value for the rest of this leadership.

        Args:
            value: The new value.

        Raises:
            LeaseLost: The leadership is over.
        """
        self._background.run(self._inner.proclaim, value)


class AsyncLeaderTask(AsyncFunctionRecipe):
    """The asynchronous version of `LeaderTask`. It stops its function by cancelling it.

    Args:
        kv: The client.
        name: The election's name, as for `AsyncClient.election`.
        function: A coroutine function, called with an `AsyncLeadership` after each election won.
        value: What the leader publishes, such as its address. Default: its host name and pid.
        ttl: Seconds after which another candidate takes over if the leader dies.
        restart_delay: Seconds to wait before campaigning again after the function has returned or
            raised. Consecutive exceptions double the delay, up to 30 s.

    Raises:
        Invalid: `name` is empty, or `ttl` or `restart_delay` is out of range.
    """

    def __init__(
        self,
        kv: AsyncClient,
        name: Key,
        function: Callable[[AsyncLeadership], Awaitable[object]],
        *,
        value: Key | None = None,
        ttl: float = 10.0,
        restart_delay: float = 1.0,
    ) -> None:
        super().__init__(kv, f"leader task {to_text(to_bytes(name))!r}", function)
        if not restart_delay > 0:
            message = f"`restart_delay` is {restart_delay!r}; pass a positive number of seconds"
            raise Invalid(Code.BAD_REQUEST, message)
        self._value = None if value is None else to_bytes(value)
        self._restart_delay = restart_delay
        self._backoff = restart_delay
        self._election = kv.election(name, ttl=ttl)
        self._permit: AsyncLeaderPermit | None = None

    @property
    def is_leader(self) -> bool:
        """Whether this process is the leader."""
        return self._permit is not None and self._permit.remaining > 0

    def _is_waiting_for_caller(self) -> bool:
        # The function is cancelled only once, so nothing would interrupt a `close` in its cleanup.
        return self._cancelled_run is asyncio.current_task()

    async def _run(self) -> None:
        if not self._is_ready:
            # This read lets `start` report a wrong endpoint or a missing permission.
            await self._election.leader()
            self._set_ready()
        while True:
            self._permit = await self._campaign()
            delay = await self._lead(self._permit)
            await timers.sleep(delay)

    async def _campaign(self) -> AsyncLeaderPermit:
        value = lowlevel.default_lock_value(self._kv) if self._value is None else self._value
        pause = RetryPause(self._kv, f"campaign for {self._description}")
        while True:
            try:
                if permit := await self._election.campaign(value):
                    pause.record_success()
                    return permit
            except Invalid:
                raise
            except RequestError as error:
                await pause.after(error)

    async def _lead(self, permit: AsyncLeaderPermit) -> float:
        """Run the function once and resign. Return the seconds until the next campaign."""
        logger.info("%s is the leader, with token %d", self._description, permit.token)
        run = asyncio.create_task(self._call_function(AsyncLeadership(permit)))
        loss = asyncio.create_task(permit.lost.wait())
        try:
            await asyncio.wait([run, loss], return_when=asyncio.FIRST_COMPLETED)
            # Wait here too, so that a `close` during the function's cleanup does not interrupt
            # the `finally` block.
            await self._stop_function(run)
        finally:
            loss.cancel()
            await self._stop_function(run)
            await permit.release()
            logger.info("%s is no longer the leader", self._description)
        if permit.lost.is_set():
            return 0.0
        return self._restart_delay if run.cancelled() else run.result()

    async def _call_function(self, leadership: AsyncLeadership) -> float:
        """Call the function, and return the seconds to wait before it may run again."""
        clock = asyncio.get_running_loop().time
        started_at = clock()
        try:
            # The process may have been paused since it was elected.
            leadership.check()
            with background_work(traced=True), ungroup_exit():
                result: Any = self._function(leadership)
                if not inspect.isawaitable(result):  # The `await` would fail without saying why.
                    check_has_run(self._function, result)
                check_has_run(self._function, await result)
        except BaseException as error:
            if not is_failure(error):
                raise
            if not isinstance(error, LoggedFailure):
                self._log_failure(error)
            if clock() - started_at < _MAX_RESTART_DELAY_S:
                delay = self._backoff
                self._backoff = max(min(2 * delay, _MAX_RESTART_DELAY_S), self._restart_delay)
                return delay
        self._backoff = self._restart_delay
        return self._restart_delay

    def _log_failure(self, error: BaseException) -> None:
        logger.error(
            "the function of %s has failed", self._description, exc_info=to_exc_info(error)
        )


class LeaderTask(FunctionRecipe[AsyncLeaderTask]):
    """Runs a function on a thread whenever this process is the leader of an election.

    The function must return once `leadership.stopping` is set. If renewals fail, that happens 10 %
    of the TTL before the leadership can expire. Whenever the function returns or raises, the task
    resigns and campaigns again, until it is closed. Exceptions are logged.

    Args:
        kv: The client.
        name: The election's name, as for `Client.election`.
        function: Called with a `Leadership` after each election won.
        value: What the leader publishes, such as its address. Default: its host name and pid.
        ttl: Seconds after which another candidate takes over if the leader dies.
        restart_delay: Seconds to wait before campaigning again after the function has returned or
            raised. Consecutive exceptions double the delay, up to 30 s.

    Raises:
        Invalid: `name` is empty, or `ttl` or `restart_delay` is out of range.
    """

    def __init__(
        self,
        kv: Client,
        name: Key,
        function: Callable[[Leadership], object],
        *,
        value: Key | None = None,
        ttl: float = 10.0,
        restart_delay: float = 1.0,
    ) -> None:
        background = get_background(kv, self)
        inner = AsyncLeaderTask(
            background.kv, name, self._lead, value=value, ttl=ttl, restart_delay=restart_delay
        )
        super().__init__(background, inner, function)

    @property
    def is_leader(self) -> bool:
        """Whether this process is the leader."""
        return self._inner.is_leader

    async def _lead(self, inner: AsyncLeadership) -> None:
        leadership = Leadership(self._background, inner)
        await self._run_function(leadership, leadership.stopping)
