"""Runs Python snippets that use the client library, each in its own process.

Besides common standard modules and everything in `dkv.client`, a snippet can use:

* `ENDPOINT` and `NODE`: the address and the process id of an insecure node.
* `ops`, and `LONG_POLL`: an operation for `execute` that blocks for a second.
* `client(**options)` and `async_client(**options)`: create a client for that node.
* `resource_counts()`: return the number of open file descriptors and of threads.
* `resources_return_to(counts)`: wait for those numbers, and return whether they were reached.
* `pause_node()`: send SIGSTOP, and wait until every thread of the node has stopped.
* `signal_when_blocked(signum)`: start and return a thread that signals this process as soon as the
  main thread is blocked in a call of the synchronous client.
* `outcome(function, ...)`: call a function, and return the class name of its `DkvError`, or "done".
"""

import os
import subprocess
import sys
from pathlib import Path

from tests.support.processes.cluster import Cluster

_PRELUDE = """
import asyncio, atexit, gc, os, signal, sys, threading, time, warnings
# Python warns when a multi-threaded process forks.
warnings.filterwarnings("ignore", "This process .* is multi-threaded")
from dkv.client import *
from dkv._errors import DkvError
from dkv._protocol import ops
LONG_POLL = ops.Watch(b"quiet", b"quieu", revision=1, wait_ms=1000)
ENDPOINT = os.environ["ENDPOINT"]
NODE = int(os.environ["NODE"])
def client(**options):
    return Client(ENDPOINT, **{"insecure": True, "timeout": 30, **options})
def async_client(**options):
    return AsyncClient(ENDPOINT, **{"insecure": True, "timeout": 30, **options})
def resource_counts():
    return len(os.listdir("/proc/self/fd")), sum(map(is_live, os.listdir("/proc/self/task")))
def is_live(thread):
    # Linux may still list a thread after it has been joined, but flags the thread as exiting.
    PF_EXITING = 4
    try:
        with open(f"/proc/self/task/{thread}/stat") as stat:
            flags = int(stat.read().rpartition(")")[2].split()[6])
    except (FileNotFoundError, ProcessLookupError):
        return False
    return not flags & PF_EXITING
def resources_return_to(counts):
    deadline = time.monotonic() + 15
    while resource_counts() != counts and time.monotonic() < deadline:
        gc.collect()
        time.sleep(0.01)
    return resource_counts() == counts
def pause_node():
    os.kill(NODE, signal.SIGSTOP)
    for thread in os.listdir(f"/proc/{NODE}/task"):
        while not has_stopped(thread): time.sleep(0.001)
def has_stopped(thread):
    try:
        with open(f"/proc/{NODE}/task/{thread}/status") as status:
            return "(stopped)" in status.read()
    except (FileNotFoundError, ProcessLookupError):
        return True
def signal_when_blocked(signum):
    def send():
        # Seeing the same frame twice skips brief waits, such as those for a connection.
        previous_frame = None
        while (frame := find_waiting_frame()) is None or frame is not previous_frame:
            previous_frame = frame
            time.sleep(0.05)
        os.kill(os.getpid(), signum)
    thread = threading.Thread(target=send, daemon=True)
    thread.start()
    return thread
def find_waiting_frame():
    frame = sys._current_frames()[threading.main_thread().ident]
    while frame and not frame.f_globals["__name__"].startswith(("dkv.client.", "dkv._compat.")):
        frame = frame.f_back
    return frame if frame and frame.f_code.co_name in ("_poll_sockets", "sleep") else None
def outcome(call, *args, **options):
    try:
        call(*args, **options)
    except DkvError as error:
        return type(error).__name__
    return "done"
"""
_ROOT = Path(__file__).parents[3]


class Programs:
    """Runs snippets against a single-node cluster."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def run(
        self, source: str, *options: str, before_imports: str = "", timeout_s: float = 150.0
    ) -> list[str]:
        """Run a snippet, check that it exits with 0 and an empty stderr, and return its output.

        Args:
            source: The Python code.
            *options: Options for the interpreter.
            before_imports: Code to run before anything is imported.
            timeout_s: Seconds after which the process is killed and the test fails.
        """
        (endpoint,) = self._cluster.endpoints()
        node_pid = str(self._cluster.processes["n1"].pid)
        result = subprocess.run(
            [sys.executable, *options, "-c", before_imports + _PRELUDE + source],
            env={**os.environ, "ENDPOINT": endpoint, "NODE": node_pid, "PYTHONPATH": str(_ROOT)},
            capture_output=True,
            text=True,
            timeout=timeout_s,
        )
        assert (result.returncode, result.stderr) == (0, ""), result.stdout + result.stderr
        return result.stdout.splitlines()
