"""Launches a chaos run as a subprocess in its own Linux namespaces, with a timeout.

A chaos run injects one `kind` of fault into a real cluster under load, and then verifies the
result.
"""

import os
import shutil
import subprocess
from pathlib import Path

from tests.support.processes.namespaces import run_in_sandbox

# Time for startup and verification, with a margin for a busy machine.
OVERHEAD_S = 240
# The exit code that timeout(1) uses.
TIMEOUT_EXIT_CODE = 124


def launch_run(kind: str, seed: int, seconds: float, directory: Path) -> int:
    """Perform one run and return its exit code. `directory` is deleted unless the run fails."""
    args = ("tests.system.chaos.run", kind, str(seed), str(seconds), str(directory))
    try:
        code = run_in_sandbox(*args, timeout=seconds + OVERHEAD_S).returncode
    except subprocess.TimeoutExpired:
        code = TIMEOUT_EXIT_CODE
    except KeyboardInterrupt:
        shutil.rmtree(directory, ignore_errors=True)
        raise
    if code:
        message = f"exit {code}; histories, logs and data of the nodes: {directory}"
        print(f"  {kind}, seed {seed}: {message}", flush=True)
    else:
        shutil.rmtree(directory)
    return code


def generate_seed() -> int:
    return int.from_bytes(os.urandom(3))
