"""A task that runs in one process at a time: the leader of an election.

    async def clean_up(leadership: AsyncLeadership) -> None:
        while True:
            await kv.txn([leadership.held], [Do.delete_prefix("tmp/")])
            await asyncio.sleep(60)

    async with AsyncLeaderTask(kv, "jobs/cleanup", clean_up):
        await serve()

The task repeats three steps: campaign, run the function until it finishes, and resign. Losing the
leadership or closing the task only tells the function to stop, and skips no step. Two runs of one
task therefore never overlap, and a successor does not start while a healthy leader cleans up.
"""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, TypeVar

from dkv import lowlevel
from dkv.client import (
    AsyncClient,
    AsyncLeaderPermit,
    Client,
    Code,
    Compare,
    Invalid,
    RequestError,
    background_work,
)
from dkv.lowlevel import BackgroundRunner
from dkv.recipes._base import AsyncBackgroundRecipe, Key, RetryPause, logger, to_bytes, to_text
from dkv.recipes._blocking import (
    BackgroundRecipe,
    get_background,
    in_thread,
    require_plain_function,
)

# The limit of the backoff. A run that lasts this long also resets it.
_MAX_RESTART_DELAY_S = 30.0
_SLOW_STOP_WARNING_S = 10.0


class BaseLeadership:
    """The members of a leadership or a scheduled run that need no request."""

    def __init__(self, source: "AsyncLeaderPermit | BaseLeadership") -> None:
        self._source = source

    @property
    def token(self) -> int:
        """The fencing token, which exceeds those of all earlier holders."""
        return self._source.token

    @property
    def held(self) -> Compare:
        """A transaction condition that is true only while this process holds the lock."""
        return self._source.held

    @property
    def remaining(self) -> float:
        """Seconds for which the lock is guaranteed not to expire, or 0 if it is not held."""
        return self._source.remaining

    def check(self) -> None:
        """Check that this process still holds the lock, without contacting the cluster.

        Raises:
            LeaseLost: The lock was lost or released.
        """
        self._source.check()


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


class AsyncFunctionRecipe(AsyncBackgroundRecipe):
    """A recipe that calls the application's function under a lock: a leader or scheduled task."""

    def __init__(
        self, kv: AsyncClient, description: str, function: Callable[[Any], Awaitable[object]]
    ) -> None:
        super().__init__(kv, description)
        if not callable(function):
            raise TypeError(f"{function!r} is not callable; pass the function without calling it")
        self._function = function
        self._cancelled_run: asyncio.Task[Any] | None = None

    async def run(self, *, wait: bool = True) -> None:
        """Run the task in the foreground, until it is closed or the caller is cancelled.

        Args:
            wait: As for `start`. If false, the task also outlasts an outage at its start.

        Raises:
            RequestError: The first request failed, or an error such as `Invalid` stopped the task.
        """
        if not wait and not self.running:
            await self.start(wait=False)
        async with self:
            await self.wait_closed()

    async def _stop_function(self, run: asyncio.Task[Any]) -> None:
        """Cancel the function, and wait until it has finished."""
        # A second cancellation would interrupt the function's cleanup.
        if run is not self._cancelled_run:
            self._cancelled_run = run
            run.cancel()
        while not run.done():
            await asyncio.wait([run], timeout=_SLOW_STOP_WARNING_S)
            if not run.done():
                logger.warning("%s is still waiting for its function to stop", self._description)


InnerT = TypeVar("InnerT", bound=AsyncFunctionRecipe)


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
            await asyncio.sleep(delay)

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
            with background_work(traced=True):
                await self._function(leadership)
        except Exception:
            logger.exception("the function of %s has failed", self._description)
            if clock() - started_at < _MAX_RESTART_DELAY_S:
                delay = self._backoff
                self._backoff = max(min(2 * delay, _MAX_RESTART_DELAY_S), self._restart_delay)
                return delay
        self._backoff = self._restart_delay
        return self._restart_delay


class FunctionRecipe(BackgroundRecipe[InnerT]):
    """The blocking version of an `AsyncFunctionRecipe`, whose function runs on a thread."""

    def __init__(
        self, background: BackgroundRunner, inner: InnerT, function: Callable[[Any], object]
    ) -> None:
        super().__init__(background, inner)
        require_plain_function(function)
        self._function = function
        self._function_thread: threading.Thread | None = None
        self._start_thread = in_thread(background, self._call_function)

    def run(self, *, wait: bool = True) -> None:
        """Run the task in the foreground, until it is closed or the caller is interrupted.

        Args:
            wait: As for `start`. If false, the task also outlasts an outage at its start.

        Raises:
            RequestError: The first request failed, or an error such as `Invalid` stopped the task.
        """
        if not wait and not self.running:
            self.start(wait=False)
        with self:
            self.wait_closed()

    def close(self) -> None:
        """Stop the task, wait until its function has returned, and release its lock.

        If the function itself calls this, the call does not wait.
        """
        if threading.current_thread() is self._function_thread:
            self._background.run_cleanup(self._start_closing)
        else:
            super().close()

    async def _start_closing(self) -> None:
        lowlevel.create_task(self._background.kv, self._inner.close())

    def _call_function(self, argument: object) -> object:
        self._function_thread = threading.current_thread()
        return self._function(argument)

    async def _run_function(self, argument: object, stopping: threading.Event) -> object:
        result = self._start_thread(argument)
        # A thread cannot be cancelled, so signal it and wait.
        with suppress(asyncio.CancelledError):
            await asyncio.wait([result])
        stopping.set()
        return await result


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
