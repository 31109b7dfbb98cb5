"""Locates the C compiler for tests that build an LD_PRELOAD library."""

import shutil

import pytest

from tests.support.platforms import linux_only


def find_c_compiler() -> str | None:
    """Return the path of a C compiler, or None if none is installed."""
    return shutil.which("cc") or shutil.which("gcc") or shutil.which("clang")


NEEDS_PRELOAD = [
    linux_only("LD_PRELOAD"),
    pytest.mark.skipif(find_c_compiler() is None, reason="no C compiler is installed"),
]
