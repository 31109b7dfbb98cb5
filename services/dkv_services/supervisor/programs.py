"""Report external programs that are missing or cannot be executed."""

import os
lazy from shutil import which

from dkv_services.tool_errors import ProgramNotFoundError, ProgramStartError


def check_program(name: str, not_found_hint: str) -> None:
    """Check that a program exists and is executable.

    Args:
        name: A path, or a name to look up in PATH.
        not_found_hint: The remedy to suggest if the program does not exist.

    Raises:
        ProgramNotFoundError: The program does not exist.
        ProgramStartError: The program is not executable.
    """
    if which(name, os.F_OK) is None:
        raise ProgramNotFoundError(f"{name}: command not found; {not_found_hint}")
    if which(name) is None:
        raise make_start_error(name, "file is not executable")


def make_start_error(name: str, reason: str) -> ProgramStartError:
    """Return the error for a program that exists but cannot be executed."""
    hint = "check its permissions (`chmod +x`) and its #! line"
    return ProgramStartError(f"cannot run {name}: {reason}; {hint}")
