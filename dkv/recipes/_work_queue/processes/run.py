"""`run_worker`: the whole life of a process worker, for the commands that start one."""

import asyncio
import math
import os
import signal
import sys
from collections.abc import Mapping, Sequence
from typing import Any

from dkv import lowlevel
from dkv._compat import timers
from dkv._compat.tracebacks import preload_traceback_modules
from dkv._host.platforms import require_posix
from dkv._host.resources import request_open_files
from dkv._host.signals import add_signal_handlers, existing_signals
from dkv.client import AsyncClient
from dkv.recipes._base import Key, logger
from dkv.recipes._work_queue.processes.attempt import Answer
from dkv.recipes._work_queue.processes.child_path import locate_modules
from dkv.recipes._work_queue.processes.messages import Start
from dkv.recipes._work_queue.processes.options import DEFAULT_TTL_S, ProcessOptions
from dkv.recipes._work_queue.processes.worker import ProcessWorker
from dkv.recipes._work_queue.queue import AsyncWorkQueue

# A wrapper such as timeout(1) passes on a signal that the process group has also received. Signals
# that are this close together are therefore one request.
_REPEAT_WINDOW_S = 0.2
_FILES_PER_CHILD = 4
_OTHER_FILES = 128


def check_platform() -> None:
    """Raise `Misconfigured` on Windows, where the guard does not run."""
    require_posix("running jobs in child processes", "use `WorkQueue.worker`, WSL or Docker")


def run_worker(
    client_options: Mapping[str, Any],
    queues: Sequence[Key],
    options: ProcessOptions,
    *,
    ttl: float = DEFAULT_TTL_S,
    answer: Answer | None = None,
    **queue_options: Any,
) -> None:
    """Run jobs until a signal arrives, and let them finish until another does.

    Call this in the main thread. The children get this process's environment variables and module
    path, and can also import from the current directory. The log goes to `dkv.recipes`.

    Args:
        client_options: Keyword arguments for `AsyncClient`. `Client()` in a child reaches the same
            cluster, with the same credentials.
        queues: The names of one to eight queues, in order of priority.
        options: The handler and its limits.
        ttl: As for `WorkQueue`.
        answer: Serves `ProcessJob.ask`, in this process's event loop.
        **queue_options: The other keyword arguments of `WorkQueue`.

    Raises:
        Misconfigured: This is Windows, or a child cannot import the handler. No job was claimed.
        Invalid: An option is out of range.
        RequestError: The cluster is unreachable at the start, or forbids the use of a queue.
    """
    check_platform()
    options.check()
    preload_traceback_modules()
    request_open_files(_OTHER_FILES + _FILES_PER_CHILD * options.processes)

    async def run() -> None:
        async with AsyncClient(**client_options) as kv:
            cluster = lowlevel.ClusterAccess(client_options)
            start = Start(options, [os.getcwd(), *sys.path], locate_modules(), cluster)
            sources = [AsyncWorkQueue(kv, name, ttl=ttl, **queue_options) for name in queues]
            await _work_until_signal(ProcessWorker(sources, start, ttl, answer))

    asyncio.run(run())


async def _work_until_signal(worker: ProcessWorker) -> None:
    closes: list[asyncio.Task[None]] = []
    first_at = math.inf

    def handle(signum: int) -> None:
        nonlocal first_at
        name = signal.Signals(signum).name
        if not closes:
            first_at = timers.now()
            logger.info("stopping after %s; running jobs may finish until a second signal", name)
        elif timers.now() - first_at > _REPEAT_WINDOW_S:
            logger.info("stopping at once after %s", name)
        else:
            return
        closes.append(asyncio.create_task(worker.close()))

    # A signal that is ignored, as SIGHUP is under `nohup`, stays ignored.
    signums = existing_signals("SIGTERM", "SIGINT", "SIGHUP")
    signums = [signum for signum in signums if signal.getsignal(signum) is not signal.SIG_IGN]
    add_signal_handlers(asyncio.get_running_loop(), signums, handle)
    try:
        await worker.start()
    except Exception:
        if worker.error or not closes:
            raise
    await worker.wait_closed()
