"""What leader tasks and scheduled tasks share: calling a function while a lock is held."""

import asyncio
import threading
from abc import abstractmethod
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from dkv._compat import timers
from dkv.client import (
    AsyncClient,
    AsyncLeaderPermit,
    Compare,
)
from dkv.lowlevel import BackgroundRunner
from dkv.recipes._base import AsyncBackgroundRecipe, LoggedFailure, logger
from dkv.recipes._blocking import (
    BackgroundRecipe,
    ThreadStarter,
    calling_recipe,
    require_plain_function,
)
from dkv.recipes._checks import check_has_run

_SLOW_STOP_WARNING_S = 10.0


class BaseLeadership:
    """The members of a leadership or a scheduled run that need no request."""

    def __init__(self, source: AsyncLeaderPermit | BaseLeadership) -> None:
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

    @abstractmethod
    def _log_failure(self, error: BaseException) -> None:
        """Log the error of the current call. A blocking function's own thread calls this too."""

    def _cancel_function(self, run: asyncio.Task[Any]) -> None:
        # A second cancellation would interrupt the function's cleanup.
        if run is not self._cancelled_run:
            self._cancelled_run = run
            run.cancel()

    async def _stop_function(self, run: asyncio.Task[Any]) -> None:
        """Cancel the function, and wait until it has finished."""
        self._cancel_function(run)
        while not run.done():
            await timers.wait([run], timeout=_SLOW_STOP_WARNING_S)
            if not run.done():
                logger.warning("%s is still waiting for its function to stop", self._description)


class FunctionRecipe[InnerT: AsyncFunctionRecipe](BackgroundRecipe[InnerT]):
    """The blocking version of an `AsyncFunctionRecipe`, whose function runs on a thread."""

    def __init__(
        self, background: BackgroundRunner, inner: InnerT, function: Callable[[Any], object]
    ) -> None:
        super().__init__(background, inner)
        require_plain_function(function)
        self._function = function
        self._threads = ThreadStarter(background)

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
        super().close()

    def _call_function(self, argument: object, stopping: threading.Event) -> None:
        calling_recipe.set(self._inner)
        try:
            result = self._function(argument)
        finally:
            # Freeing the result or the error may run a cleanup that waits for this.
            stopping.set()
        check_has_run(self._function, result)

    async def _run_function(self, argument: object, stopping: threading.Event) -> None:
        function = partial(self._call_function, argument, stopping)
        call = self._threads.start(function, self._inner._log_failure)
        try:
            await asyncio.wait([call])
        except asyncio.CancelledError:
            stopping.set()  # A thread cannot be cancelled, so signal it and wait.
        if (type_name := await call) is not None:
            raise LoggedFailure(type_name)
