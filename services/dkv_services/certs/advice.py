"""Parts of the `dkvctl certs` commands that messages advise."""

import shlex
from pathlib import Path


def dir_flag(directory: Path) -> str:
    """Return the option that names a CA's directory, ready to be pasted into a shell."""
    return f"--dir {shlex.quote(str(directory))}"
