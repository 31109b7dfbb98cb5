"""Runs programs of users as processes of their own, with a time limit.

A program is Python text. It may use `client(**options)` and `async_client(**options)` for one node
without security, `ENDPOINT`, `NODE` (the pid of the node), and `resource_counts()`: how many descriptors and
threads the program has. `resources_return_to(before)` waits until `resource_counts()` is that again.
`pause_node()` sends SIGSTOP, and waits until every thread of the node has stopped.
"""

import os
import subprocess
import sys
from pathlib import Path

from tests.support.processes.cluster import Cluster

_BEFORE = """
import asyncio, atexit, gc, os, signal, sys, threading, time, warnings
warnings.filterwarnings("ignore", "This process .* is multi-threaded")  # at a fork, from 3.12 on
from dkv.client import *
from dkv.errors import DkvError
ENDPOINT, NODE = os.environ["ENDPOINT"], int(os.environ["NODE"])
def client(**options):
    return Client(ENDPOINT, **{"insecure": True, "timeout": 10, **options})
def async_client(**options):
    return AsyncClient(ENDPOINT, **{"insecure": True, "timeout": 10, **options})
def resource_counts():
    return len(os.listdir("/proc/self/fd")), len(os.listdir("/proc/self/task"))
def resources_return_to(before):
    give_up = time.monotonic() + 15
    while resource_counts() != before and time.monotonic() < give_up:
        gc.collect()
        time.sleep(0.01)
    return resource_counts() == before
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
def outcome(call, *args, **options):
    try:
        call(*args, **options)
    except DkvError as error:
        return f"{type(error).__name__}: {error}"
    return "done"
"""
_ROOT = Path(__file__).parents[3]


class Programs:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def run(
        self, text: str, *options: str, before_imports: str = "", timeout_s: float = 60.0
    ) -> list[str]:
        """Run a program. `first` runs before anything is imported.

        Returns the lines that it prints. It must exit with 0 and print no error.
        """
        (endpoint,) = self._cluster.endpoints()
        node = str(self._cluster.processes["n1"].pid)
        done = subprocess.run(
            [sys.executable, *options, "-c", before_imports + _BEFORE + text],
            env={**os.environ, "ENDPOINT": endpoint, "NODE": node, "PYTHONPATH": str(_ROOT)},
            capture_output=True,
            text=True,
            timeout=timeout_s,
        )
        assert (done.returncode, done.stderr) == (0, ""), done.stdout + done.stderr
        return done.stdout.splitlines()
