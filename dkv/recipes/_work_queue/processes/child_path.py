"""Gives a child the project's module path, without letting it replace the modules that dkv uses.

A child starts quickly because it imports the client and asyncio only if a handler needs them. By
then the project's directory is first on the path, and asyncio would take the project's `ssl.py` for
its own. So if the project has such a file, the child imports everything before it changes the path.
"""

import os
import sys
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from importlib.machinery import PathFinder
from types import LazyImportType


def set_module_path(path: list[str]) -> None:
    """Replace `sys.path`."""
    added = Counter(path) - Counter(sys.path)
    candidates = _list_names(added) & _list_names(sys.path) - sys.modules.keys()
    if any(_find_file(name, sys.path) != _find_file(name, path) for name in candidates):
        _resolve_lazy_imports()
    sys.path[:] = path


def _list_names(directories: Iterable[str]) -> set[str]:
    """Return the names of the modules in some directories, among other names."""
    names = set()
    for directory in directories:
        with suppress(OSError):
            names |= {name.partition(".")[0] for name in os.listdir(directory or ".")}
    return names


def _find_file(module: str, path: list[str]) -> str | None:
    spec = PathFinder.find_spec(module, path)
    return spec.origin if spec else None


def _resolve_lazy_imports() -> None:
    """Resolve the lazy names in dkv's modules, including the modules that this imports."""
    done: set[str] = set()
    while names := {name for name in sys.modules.copy() if name.startswith("dkv.")} - done:
        done |= names
        for module in map(sys.modules.get, names):
            for name, value in vars(module).copy().items():
                if isinstance(value, LazyImportType):
                    with suppress(ImportError):  # It belongs to an extra that is not installed.
                        getattr(module, name)
