"""Locates the C compiler for tests that build an LD_PRELOAD library."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.host.platforms import linux_only


def find_c_compiler() -> str | None:
    """Return the path of a C compiler, or None if none is installed."""
    return shutil.which("cc") or shutil.which("gcc") or shutil.which("clang")


NEEDS_PRELOAD = [
    linux_only("LD_PRELOAD"),
    pytest.mark.skipif(find_c_compiler() is None, reason="no C compiler is installed"),
]


def build_library(source: Path, directory: Path) -> Path:
    """Compile a C file into a shared library in `directory`, for `LD_PRELOAD`."""
    library = directory / f"{source.stem}.so"
    subprocess.run([str(find_c_compiler()), "-shared", "-fPIC", "-o", library, source], check=True)
    return library
