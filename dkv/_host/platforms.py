"""Refuse the features that Windows cannot support, and adapt to its conventions."""

import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NoReturn
lazy import shlex

from dkv._errors import Misconfigured

if sys.platform == "win32":
    from dkv._host import windows

IS_WINDOWS = sys.platform == "win32"
DEFAULT_EDITOR = "notepad" if IS_WINDOWS else "vi"


def require_posix(feature: str, remedy: str = "use WSL, Docker, Linux or macOS") -> None:
    """Raise `Misconfigured` on Windows.

    Args:
        feature: What the user tried, such as "running a node".
        remedy: What to do instead.
    """
    if IS_WINDOWS:
        raise Misconfigured(f"{feature} is not supported on Windows; {remedy}")


def call_before_fork(function: Callable[[], object]) -> None:
    """Call a function in the parent before every fork. Windows cannot fork."""
    if sys.platform != "win32":
        os.register_at_fork(before=function)


def call_after_fork(function: Callable[[], object]) -> None:
    """Call a function in every forked child. Windows cannot fork."""
    if sys.platform != "win32":
        os.register_at_fork(after_in_child=function)


def exit_at_once(code: int) -> NoReturn:
    """End this process without running any more of the application's code."""
    os._exit(code)


@contextmanager
def defer_signals() -> Iterator[None]:
    """Keep signals from this thread until the block ends. Other threads can still receive them.

    A thread that is started in the block keeps them blocked.
    """
    if sys.platform == "win32":
        yield
    else:
        # Changing the mask runs pending handlers, which may raise, so read the old one beforehand.
        previous = signal.pthread_sigmask(signal.SIG_BLOCK, ())
        try:
            signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
            yield
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, previous)


def user_config_directory() -> Path:
    """Return the directory for the user's settings: ~/.config, or %APPDATA% on Windows.

    Raises:
        RuntimeError: The user has no home directory.
    """
    if IS_WINDOWS:
        return Path(os.environ.get("APPDATA") or Path.home() / "AppData" / "Roaming")
    return Path.home() / ".config"


def split_command(line: str) -> list[str]:
    """Split a command line into words. On Windows, a backslash is an ordinary character.

    Raises:
        ValueError: A quote is not closed.
    """
    if IS_WINDOWS:
        return [word.strip('"') for word in shlex.split(line, posix=False)]
    return shlex.split(line)


def normalise_standard_streams() -> None:
    """Make a command read and write the same bytes in a pipeline on every platform."""
    if sys.platform == "win32":
        windows.reopen_redirected_streams()
