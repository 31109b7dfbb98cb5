"""A process that owns one system's cluster and runs its clients.

With a process per system, one client library's threads and garbage cannot slow down the other, and
its CPU time can be checked while it should be idle. The worker and its nodes form a process group,
so one signal kills them all, even if the worker hangs or a node is frozen.
"""

import asyncio
import multiprocessing
import os
import signal
import threading
import traceback
from collections.abc import Callable
from contextlib import suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from benchmarks.clients.interface import Store
from benchmarks.harness import machine
from benchmarks.harness.closed_loop import RunFailedError
from tests.support.waiting import wait_until

_TIMEOUT_S = 300.0


class Worker:
    """Starts a worker process, which starts the cluster that `create(directory)` returns."""

    def __init__(self, name: str, create: Callable[[Path], Store], directory: Path) -> None:
        self.name = name
        # Neither gRPC nor ZeroMQ survives a fork.
        context = multiprocessing.get_context("spawn")
        self._pipe, worker_end = context.Pipe()
        self._process = context.Process(
            target=_serve, args=(worker_end, create, directory), daemon=True
        )
        self._process.start()
        worker_end.close()
        self.pid = self._process.pid

    def call(self, function: Callable[[Store], Any], expected_s: float = 0.0) -> Any:
        """Call `function` with the cluster in the worker, and return its result.

        Raises:
            RunFailedError: The call failed, or took much longer than `expected_s`.
        """
        try:
            self._pipe.send(function)
            if not self._pipe.poll(expected_s + _TIMEOUT_S):
                raise RunFailedError(f"{self.name} made no progress for {_TIMEOUT_S:.0f} s")
            result = self._pipe.recv()
        except (EOFError, ConnectionError) as error:
            raise RunFailedError(f"the worker process of {self.name} exited") from error
        if isinstance(result, RunFailedError):
            raise RunFailedError(f"{self.name} failed: {result}")
        return result

    def close(self) -> None:
        """Kill the worker and its nodes, and wait until they can no longer write to the disk."""
        pids = machine.with_descendants([self.pid])
        self._process.kill()
        with suppress(ProcessLookupError):  # The worker may not have created its group yet.
            os.killpg(self.pid, signal.SIGKILL)
        self._process.join()
        self._pipe.close()
        wait_until(lambda: not any(map(machine.is_running, pids)), f"{self.name}'s nodes exit")


def _serve(pipe: Connection, create: Callable[[Path], Store], directory: Path) -> None:
    os.setpgrp()
    # This thread is not a daemon, so it does its job even if the main thread has failed.
    threading.Thread(target=_kill_group_when_orphaned).start()
    try:
        store = create(directory)
        store.start()
        while True:
            function = pipe.recv()
            pipe.send(function(store))
    except Exception, asyncio.CancelledError:
        # Not every exception can be pickled, so only its text is sent.
        with suppress(ConnectionError):
            pipe.send(RunFailedError(traceback.format_exc()))


def _kill_group_when_orphaned() -> None:
    multiprocessing.parent_process().join()
    os.killpg(os.getpid(), signal.SIGKILL)
