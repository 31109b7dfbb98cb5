"""Runs pytest in the simulation: `python -m tests.support.macos [PYTEST ARGUMENTS]`."""

import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support.macos import create_environment

if __name__ == "__main__":
    with TemporaryDirectory() as directory:
        python = create_environment(Path(directory))
        sys.exit(subprocess.call([python, "-m", "pytest", *sys.argv[1:]]))
