"""Keeps the project's files from replacing the modules that a child imports late.

A child imports the client and asyncio only if a handler needs them. By then the project's directory
is first on the path, and asyncio would take the project's `ssl.py` for its own. The parent has
imported all of these, so the child takes each of the parent's modules from the same directory.
"""

import os
import sys
from importlib.machinery import ModuleSpec, PathFinder


def locate_modules() -> dict[str, str]:
    """Return the directory from which each top-level module of this process was imported."""
    directories = {}
    for name, module in sys.modules.copy().items():
        # A child does not need `queue`, which is a likely name for a module of the project.
        spec = None if "." in name or name == "queue" else getattr(module, "__spec__", None)
        if spec and spec.name == name and spec.has_location:
            location = os.path.dirname(spec.origin)
            is_package = spec.submodule_search_locations is not None
            directories[name] = os.path.dirname(location) if is_package else location
    return directories


def pin_modules(directories: dict[str, str]) -> None:
    """Import these modules from these directories, whatever `sys.path` becomes."""

    class Finder:
        def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
            return PathFinder.find_spec(name, [directories[name]]) if name in directories else None

    sys.meta_path.insert(sys.meta_path.index(PathFinder), Finder())
