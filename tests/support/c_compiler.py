"""Locates the C compiler for tests that build an LD_PRELOAD library."""

import shutil


def find_c_compiler() -> str | None:
    """Return the path of a C compiler, or None if none is installed."""
    return shutil.which("cc") or shutil.which("gcc") or shutil.which("clang")
