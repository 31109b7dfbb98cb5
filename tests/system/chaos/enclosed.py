"""Runs one chaos run as a process in its own enclosure, with a time limit.

The folder of a run is kept only after a failure.
"""

import os
import shutil
import subprocess
from pathlib import Path

from tests.support.processes.namespaces import run_in_sandbox

OVERHEAD_S = 240  # start, verdict, and a machine that has other work
OUT_OF_TIME = 124


def run_enclosed(kind: str, seed: int, seconds: float, directory: Path) -> int:
    """Run it. Returns the exit code. The output goes where this process writes."""
    words = ("tests.system.chaos.run", kind, str(seed), str(seconds), str(directory))
    try:
        code = run_in_sandbox(*words, timeout=seconds + OVERHEAD_S).returncode
    except subprocess.TimeoutExpired:
        code = OUT_OF_TIME
    except KeyboardInterrupt:
        shutil.rmtree(directory, ignore_errors=True)
        raise
    if code:
        ending = f"exit {code}; histories, lines and data of the nodes: {directory}"
        print(f"  {kind}, seed {seed}: {ending}", flush=True)
    else:
        shutil.rmtree(directory)
    return code


def draw_seed() -> int:
    return int.from_bytes(os.urandom(3))
