"""Processes whose wall clocks are off, by `faketime`. Their monotonic clocks are right."""

import subprocess
import sys
from functools import cache

from tests.support.processes.cluster import Cluster

OFFSETS_H = -1, 0, 1

# Runs a module. libfaketime 0.9.10 breaks the system call behind `time.sleep`, and leaves its
# shared memory behind if the process is killed.
_RUN = """
import glob, os, runpy, select, sys, time
time.sleep = lambda seconds: select.select([], [], [], seconds)
for path in glob.glob(f"/dev/shm/*faketime_*_{os.getpid()}"): os.unlink(path)
runpy.run_module(sys.argv.pop(1), run_name="__main__")
"""


def with_clock(number: int) -> list[str]:
    """Return a command like `python -m` that has one of the clocks.

    `faketime` itself would run the program as its child, which signals would not reach."""
    offset = f"FAKETIME={OFFSETS_H[number % len(OFFSETS_H)]:+}h"
    settings = f"LD_PRELOAD={_library()}", "FAKETIME_DONT_FAKE_MONOTONIC=1", offset
    return ["env", *settings, sys.executable, "-c", _RUN]


@cache
def _library() -> str:
    command = ["faketime", "-m", "-f", "+0", "printenv", "LD_PRELOAD"]
    return subprocess.check_output(command, text=True).strip()


class SkewedCluster(Cluster):
    """Each node has another clock, so the leader's clock jumps with every election."""

    def launcher(self, name: str) -> list[str]:
        return [*with_clock(self.names.index(name)), super().launcher(name)[-1]]
