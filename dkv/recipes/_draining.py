"""What workers and scheduled tasks share: closing them lets the work in progress finish.

Work that is cut off is lost or repeated, and only the application knows how long it may take. So by
default, the wait has no limit but the supervisor's SIGKILL, and the log says what it is for.

Leaving a `with` block normally is no second `close`, because a signal handler often causes both.

The job of a thread that was told to stop is not released, or it would run twice at once. Nor is
that thread awaited: one hung handler would keep a process, or a test, from ending. Closing the
client and the interpreter's exit do not wait either. They are the last resort of a program or a
fixture, and must not hang on a job.
"""

import asyncio
import weakref
from collections.abc import Mapping
from contextvars import ContextVar
from typing import Any, cast

from dkv._compat import timers
from dkv.client import AsyncClient
from dkv.recipes._base import AsyncBackgroundRecipe, logger
from dkv.recipes._checks import check_seconds

_MAX_NAMED = 20
# A task refers to its context, so a strong reference would make a cycle.
_work: ContextVar[weakref.ref[asyncio.Task[Any]]] = ContextVar("work")


class AsyncDrainingRecipe(AsyncBackgroundRecipe):
    """A recipe whose task calls `_drain` when it stops, and then ends the work that is left.

    Args:
        kv: The client.
        *args: The further arguments of the next base class.
        shutdown_timeout: The seconds for which `_drain` waits, or None for no limit.
    """

    def __init__(self, kv: AsyncClient, *args: Any, shutdown_timeout: float | None) -> None:
        super().__init__(kv, *args)
        if shutdown_timeout is not None:
            check_seconds("shutdown_timeout", shutdown_timeout)
        self._shutdown_timeout = shutdown_timeout
        self._close_count = 0
        self._free_closes = 1

    def _start_task(self) -> None:
        self._close_count = 0
        self._free_closes = 1
        self._end_reason: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        super()._start_task()

    async def close(self) -> None:
        """Start no more work, and wait until the work in progress has finished.

        A second call ends that work, and so does cancelling this one. A call from the work itself
        neither waits nor ends anything.
        """
        if not self.running or self._is_waiting_for_caller():
            await super().close()
            return
        self._request_close()
        self._close_count += 1
        if self._close_count > self._free_closes:
            self._end_work("it was closed again")
        try:
            await super().close()
        except asyncio.CancelledError:
            self._end_work("its `close` was interrupted or cancelled")
            raise

    def _prepare_exit(self, error_type: type[BaseException] | None) -> None:
        # A signal handler often closes the recipe, and also lets the program leave its block.
        if error_type is None or issubclass(error_type, Exception):
            self._free_closes = 2

    def _mark_as_work(self) -> None:
        """Let `close` recognise the current task as work, and the tasks that this one starts."""
        _work.set(weakref.ref(cast(asyncio.Task[Any], asyncio.current_task())))

    def _find_calling_work(self) -> asyncio.Task[Any] | None:
        work = _work.get(None)
        return work() if work else None

    def _end_work(self, reason: str) -> None:
        if not self._end_reason.done():
            self._end_reason.set_result(reason)

    async def _drain(self, work: Mapping[asyncio.Task[Any], str]) -> None:
        """Wait until some tasks have finished, or must be ended. The values describe them."""
        if not (names := _list_unfinished(work)):
            return
        logger.warning("%s is closing, and waits for %s", self._description, _join(names))
        finished = asyncio.create_task(asyncio.wait(work))
        reason = "its client or its event loop is closing"
        try:
            await timers.wait(
                [finished, self._end_reason], self._shutdown_timeout, asyncio.FIRST_COMPLETED
            )
            self._end_work("its shutdown timeout has passed")
            reason = self._end_reason.result()
        finally:
            finished.cancel()
            if names := _list_unfinished(work):
                logger.warning("%s ends %s, because %s", self._description, _join(names), reason)


def _list_unfinished(work: Mapping[asyncio.Task[Any], str]) -> list[str]:
    return [name for task, name in work.items() if not task.done()]


def _join(names: list[str]) -> str:
    rest = len(names) - _MAX_NAMED
    return ", ".join(names[:_MAX_NAMED]) + (f" and {rest:,} more" if rest > 0 else "")
