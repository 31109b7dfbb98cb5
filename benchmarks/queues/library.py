"""What the workloads need from a queue library."""

import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Any, NamedTuple

JOB_BYTES = 100

Put = Callable[[str], Awaitable[object]]


def create_job() -> str:
    """Return a job's value, which is the current time. All processes share this clock."""
    return f"{time.monotonic():<{JOB_BYTES}.6f}"


class Start(NamedTuple):
    """When a job's handler was called, and when its value was created."""

    time_s: float
    created_s: float


class Worker(NamedTuple):
    """A connected worker that has not started yet."""

    start: Callable[[], Awaitable[object]]
    stop: Callable[[], Awaitable[object]]


class Library:
    """A queue, for one run. Each producer and worker has its own connection.

    Args:
        stack: Closes the connections after the run.
        server: How to connect, in the library's own terms.
    """

    def __init__(self, stack: AsyncExitStack, server: Any) -> None:
        self._stack = stack
        self._server = server
        self._starts: list[Start] = []

    def read_starts(self) -> list[Start]:
        """Return the calls of the handlers so far."""
        return self._starts

    async def prepare(self, backlog: int) -> None:
        """Begin with a queue of this many waiting jobs."""
        raise NotImplementedError

    async def create_producer(self, slots: int) -> Put:
        """Return a function that adds one job, of which `slots` calls may be in flight."""
        raise NotImplementedError

    async def create_worker(self, slots: int) -> Worker:
        """Return a worker with `slots` jobs in progress, whose handler only records its call."""
        raise NotImplementedError

    def _record(self, value: str | bytes) -> None:
        self._starts.append(Start(time.monotonic(), float(value)))
