"""The program of a child: import the application, and then run the jobs that the parent sends."""

import inspect
import io
import logging
import pkgutil
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any
lazy import asyncio

from dkv._compat.process_identity import current_process
from dkv._compat.tracebacks import preload_traceback_modules
from dkv._errors import Misconfigured
from dkv._host.platforms import call_after_fork, exit_at_once
from dkv._host.resources import measure_resident_bytes
from dkv._host.signals import leave_stopping_to_parent
from dkv.recipes._checks import check_has_run, to_exc_info
from dkv.recipes._work_queue.processes.child_job import ProcessJob
from dkv.recipes._work_queue.processes.child_path import pin_modules
from dkv.recipes._work_queue.processes.messages import (
    Finished,
    ParentChannel,
    Ready,
    Run,
    Start,
    StartFailed,
)
from dkv.recipes._work_queue.processes.options import ProcessOptions
from dkv.recipes._work_queue.reason import Reason, describe_failure

logger = logging.getLogger("dkv.recipes")


def main(channel_fd: int) -> None:
    """Serve the parent at the other end of a socket, until it sends no more."""
    leave_stopping_to_parent()
    preload_traceback_modules()
    channel = ParentChannel(channel_fd)
    call_after_fork(channel.close)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)  # A killed job's last words are the clue.
    with suppress(EOFError, ConnectionError):
        start = channel.receive()
        assert isinstance(start, Start)
        pin_modules(start.module_directories)
        sys.path[:] = start.module_path
        start.cluster.install()
        try:
            runner = _JobRunner(channel, start.options)
        except Misconfigured as error:
            channel.send(StartFailed(str(error)))
            return
        channel.send(Ready())
        while True:
            runner.wait_for_parent()
            # Anything else is the reply to a call that the last handler has abandoned.
            if isinstance(run := channel.receive(), Run):
                channel.send(runner.run(run))


class _JobRunner:
    """The application's functions. Raises `Misconfigured` if they are not usable."""

    def __init__(self, channel: ParentChannel, options: ProcessOptions) -> None:
        self._channel = channel
        self._options = options
        self._process = current_process()
        # One loop for all jobs, so that they can share an `AsyncClient` or a connection pool.
        self._loop: asyncio.AbstractEventLoop | None = None
        if options.setup:
            setup = _import_function(options.setup)
            try:
                setup()
            except BaseException as error:
                raise Misconfigured(f"{options.setup} failed: {_describe(error)}") from None
        self._handler = _import_function(options.handler)
        self._on_killed = _import_function(options.on_killed) if options.on_killed else None

    def wait_for_parent(self) -> None:
        """Keep what async handlers share, such as a cache or a lease, up to date between jobs."""
        if self._loop:
            self._channel.run_until_readable(self._loop)

    def run(self, run: Run) -> Finished:
        job = ProcessJob(run, self._channel)
        failure: Reason | None = None
        try:
            if run.killed and self._on_killed:
                self._call(self._on_killed, job, run.killed)
            else:
                self._call(self._handler, job)
        except BaseException as error:
            if isinstance(error, SystemExit) and self._process != current_process():
                raise
            logger.error("%r failed", job, exc_info=to_exc_info(error))
            failure = describe_failure(error)
        for stream in (sys.stdout, sys.stderr):
            with suppress(Exception):  # The handler may have closed or replaced it.
                stream.flush()
        if self._process != current_process():
            exit_at_once(1 if failure else 0)  # A fork of the handler must not take jobs.
        job.close()
        return Finished(failure, measure_resident_bytes() if self._options.max_memory else 0)

    def _call(self, function: Callable[..., object], job: ProcessJob, *args: object) -> None:
        result = function(job, *args)
        if inspect.isawaitable(result):
            if not self._loop:
                self._loop = asyncio.new_event_loop()
                asyncio.set_event_loop(self._loop)
            job.expect_awaits(self._loop)
            result = self._loop.run_until_complete(_await(result))
        check_has_run(function, result)


async def _await(awaitable: Awaitable[object]) -> object:
    return await awaitable


def _import_function(path: str) -> Callable[..., Any]:
    module = path.partition(":")[0]
    try:
        function = pkgutil.resolve_name(path)
    except BaseException as error:
        message = f"cannot import {path}: {_describe(error)}"
        if isinstance(error, ModuleNotFoundError) and f"{module}.".startswith(f"{error.name}."):
            message += f"; start the worker in its directory, or install it for {sys.executable}"
        raise Misconfigured(message) from None
    if not callable(function):
        raise Misconfigured(f"{path} is a {type(function).__name__}; name a function instead")
    return function  # type: ignore[no-any-return]


def _describe(error: BaseException) -> str:
    location = describe_failure(error).location
    is_helpful = not location.startswith(("<frozen", pkgutil.__file__))
    return f"{type(error).__name__}: {error}" + (f" (at {location})" if is_helpful else "")
