"""The interface through which the local cluster interacts with the user."""

import os
import re
import shlex
import sys
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from dkv_services.certs.directory import GetPassphrase


class Console(NamedTuple):
    """Callbacks for output and prompts. The defaults print, and never prompt.

    Attributes:
        info: Shows a status message.
        warn: Shows a warning or an error.
        get_passphrase: Returns the passphrase of an encrypted key file.
    """

    info: Callable[[str], None] = print
    warn: Callable[[str], None] = lambda message: print(message, file=sys.stderr)
    get_passphrase: GetPassphrase = lambda _path: None


def format_path(path: Path) -> str:
    """Return the shorter of a path's relative and absolute forms, quoted for a shell."""
    return shlex.quote(min(os.path.relpath(path), str(path), key=len))


def format_dkvctl() -> str:
    """Return a shell command that runs this installation's `dkvctl`, even if it is not on PATH."""
    # After `pip install --user`, the scripts are not next to the interpreter.
    for program in (sys.argv[0], sys.executable):
        path = Path(program).absolute().with_name("dkvctl")
        if path.is_file():
            command = format_path(path)
            return command if "/" in command else f"./{command}"
    return f"{shlex.quote(sys.executable)} -m dkv_cli.ctl.main"


def format_waiting(subject: str, error: Exception) -> str:
    """Describe a failed readiness probe, omitting its timeout, which would read as a failure."""
    cause = re.sub(r"^request timed out [^:]*: ", "", str(error))
    return f"Waiting for {subject} to become ready: {cause}"
