"""Runs blocking code, such as the backup agent, in a simulated client process.

Each simulated thread is a greenlet inside an asyncio task. It gives up control only in `wait`, so
the seed still determines the order of all events.
"""

from collections.abc import Awaitable, Callable
from concurrent.futures import Executor, Future
from functools import partial
from typing import Any, cast

from greenlet import getcurrent, greenlet

from dkv._errors import DkvError
from tests.support.simulator.client_process import ClientProcess


async def run_blocking[T](function: Callable[[], T]) -> T:
    """Call a function that may use `wait`, and return its result."""
    thread = greenlet(function)
    yielded = thread.switch()
    while not thread.dead:
        try:
            result = await yielded
        except BaseException as error:
            yielded = thread.throw(error)
        else:
            yielded = thread.switch(result)
    return cast(T, yielded)  # The last switch delivers the function's result.


def wait[T](awaitable: Awaitable[T]) -> T:
    """Block the function that `run_blocking` has called until the result is ready."""
    task = getcurrent().parent
    assert task is not None, "`wait` was called outside `run_blocking`"
    result: T = task.switch(awaitable)
    return result


class SimulatedExecutor(Executor):
    """Runs each job in a simulated thread of a process."""

    def __init__(self, process: ClientProcess) -> None:
        self._process = process

    def submit[T](self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        future: Future[T] = Future()

        async def run() -> None:
            try:
                future.set_result(await run_blocking(partial(fn, *args, **kwargs)))
            except DkvError as error:
                future.set_exception(error)

        # Any other exception fails the simulation.
        self._process.start(run()).add_done_callback(lambda task: task.cancelled() or task.result())
        return future
