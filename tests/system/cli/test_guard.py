"""The guard on a system where it cannot adopt orphans, such as macOS."""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

# The time is the size of the file `clock`. Each scan creates a file for every pid that it finds.
GUARD = """
import os, pathlib, sys
from dkv._host import process_tree
from dkv_services.supervisor import guard

class RecordingTree(process_tree.ProcessTree):
    def scan(self):
        pids = super().scan()
        for pid in pids:
            pathlib.Path(str(pid)).touch()
        return pids

process_tree.adopt_orphans = lambda: False
guard.ProcessTree = RecordingTree
guard.lease_clock = lambda: os.path.getsize("clock")
os.setsid = lambda: None
guard.Guard(os.pipe()[0], grace_s=1, deadline=1).run(["sh", "-c", sys.argv[1]])
"""
# On SIGTERM, this starts a process and prints its pid. It exits at the end of its input.
COMMAND = "trap 'sleep 200 & echo $!; cat; exit' TERM; echo; while :; do sleep 0.05; done"


def test_process_that_starts_during_the_grace_period_is_killed(tmp_path: Path) -> None:
    clock = tmp_path / "clock"
    clock.touch()
    with subprocess.Popen(
        [sys.executable, "-c", GUARD, COMMAND],
        cwd=tmp_path,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        start_new_session=True,
    ) as guard:
        assert guard.stdout
        try:
            guard.stdout.readline()
            os.truncate(clock, 1)
            pid = int(guard.stdout.readline())
            wait_until((tmp_path / str(pid)).exists, "the guard to find the process")
            os.truncate(clock, 2)
            guard.communicate(timeout=WAIT_TIMEOUT_S)  # A survivor would keep the output open.
        finally:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(guard.pid, signal.SIGKILL)
