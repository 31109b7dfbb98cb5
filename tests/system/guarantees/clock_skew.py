"""Running processes with a skewed wall clock, using libfaketime. Monotonic time is unaffected."""

import subprocess
import sys
from functools import cache
from pathlib import Path

from tests.support.processes.cluster import Cluster

OFFSETS_H = -1, 0, 1

# Runs a module, working around two problems in libfaketime 0.9.10: it breaks the system call
# behind `time.sleep`, and it leaks its shared memory if the process is killed.
_RUN_MODULE = """
import glob, os, runpy, select, sys, time
time.sleep = lambda seconds: select.select([], [], [], seconds)
for path in glob.glob(f"/dev/shm/*faketime_*_{os.getpid()}"): os.unlink(path)
runpy.run_module(sys.argv.pop(1), run_name="__main__")
"""


def skewed_launcher(index: int) -> list[str]:
    """Return a command like `python -m`, with the clock offset that `index` selects.

    The library is preloaded directly, because the `faketime` command would run the program as a
    child process, which signals from the test would not reach.
    """
    offset = f"FAKETIME={OFFSETS_H[index % len(OFFSETS_H)]:+}h"
    settings = f"LD_PRELOAD={_find_libfaketime()}", "FAKETIME_DONT_FAKE_MONOTONIC=1", offset
    return ["env", *settings, sys.executable, "-c", _RUN_MODULE]


@cache
def _find_libfaketime() -> str:
    command = ["faketime", "-m", "-f", "+0", "printenv", "LD_PRELOAD"]
    return subprocess.check_output(command, text=True).strip()


def skewed_cluster(directory: Path) -> Cluster:
    """Return nodes with different wall clocks, so that time jumps when the leader changes."""
    cluster = Cluster(directory)
    for index, node in enumerate(cluster.nodes.values()):
        node.command = [*skewed_launcher(index), "dkv_cli.node.main"]
    return cluster
