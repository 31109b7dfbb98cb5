"""Finds the user's terminal."""

import os
import sys


def has_terminal() -> bool:
    """Return whether the user can be asked, which is possible even if standard input is a pipe."""
    if sys.stdin.isatty():
        return True
    try:
        os.close(os.open("CONIN$" if sys.platform == "win32" else "/dev/tty", os.O_RDWR))
    except OSError:
        return False
    return True
