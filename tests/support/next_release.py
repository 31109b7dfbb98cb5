"""The next release of dkv, for tests of upgrades: today's source with two additions, which need the
next feature level.

    put_new key value               a new operation: set a key if it is absent
    delete key expected before      a new argument: delete only if the key's revision is lower

`write` writes the additions, for real nodes. `assemble` builds its actors, for the simulator, where
nodes of both releases run side by side.
"""

import ast
import sys
from functools import cache
from importlib import import_module
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import Any

from dkv.release import CURRENT_RELEASE, Release
from dkv_actors.assembly import Actors

ROOT = Path(__file__).resolve().parents[2]
NEXT = Release(CURRENT_RELEASE.level + 1, "99.0.0")


# What it has at the end of a module.
_ADDITIONS = {
    "dkv.protocol.ops": f"""

@register
class Delete(Delete):
    before: Annotated[int | None, Rules(level={NEXT.level})] = None

@register
class PutNew(Operation):
    kind = replace(Put.kind, level={NEXT.level})

    key: _Key
    value: Put.__annotations__["value"]
""",
    "dkv.kv.apply": """

class Applier(Applier):
    def __init__(self, *settings):
        super().__init__(*settings)
        self._handlers |= {ops.Delete: self._delete_before, ops.PutNew: self._put_new}

    def _put_new(self, op):
        exists = self._state.check_revision(op.key, None)
        return 0 if exists else self._put(ops.Put(op.key, op.value))

    def _delete_before(self, op):
        revision = self._state.check_revision(op.key, None)
        return 0 if op.before is not None and revision >= op.before else self._delete(op)
""",
}
_NUMBERS = {
    "dkv": f'\n__version__ = "{NEXT.version}"\n',
    "dkv.release": f"\nCURRENT_RELEASE = Release({NEXT.level}, __version__)\n",
}


# -- for real nodes --------------------------------------------------------------------------------
def write(directory: Path) -> None:
    """Write the additions into a folder, each under the path of its module. Appended to the modules
    of an installation of this release, they make it the next one."""
    for module, addition in (_ADDITIONS | _NUMBERS).items():
        origin = sys.modules[module].__file__
        assert origin is not None
        file = directory / Path(origin).relative_to(ROOT)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(addition)


# -- for the simulator -----------------------------------------------------------------------------
def assemble(*settings: Any) -> Actors:
    """Build the actors of a node, as `assembly.assemble` does. The plan has the release."""
    made: Actors = _assembly().assemble(*settings)
    return made


@cache
def _assembly() -> ModuleType:
    """Import `dkv_actors.assembly` once more, with `_importers`. All other modules, such as those
    with letters and errors, are shared."""
    own = {name: sys.modules[name] for name in _importers()}
    finder = _Finder()
    for name in own:
        _take_out(name)
    sys.meta_path.insert(0, finder)
    try:
        return import_module("dkv_actors.assembly")
    finally:
        sys.meta_path.remove(finder)
        for name, module in own.items():
            sys.modules[name] = module
            package, _, last = name.rpartition(".")
            setattr(sys.modules[package], last, module)


def _take_out(name: str) -> None:
    del sys.modules[name]
    package, _, last = name.rpartition(".")
    delattr(sys.modules[package], last)


def _importers() -> set[str]:
    """Return the names of the modules with additions, and of those modules of a node that import
    them, directly or not."""
    imports: dict[str, set[str]] = {}
    found = set[str]()
    more = {"dkv_actors.assembly"}
    while more:
        imports |= {name: _imports_of(name) for name in more}
        more = {name for wanted in imports.values() for name in wanted} - imports.keys()
    more = {*_ADDITIONS}
    while more:
        found |= more
        more = {name for name, wanted in imports.items() if wanted & found} - found
    return found


def _imports_of(module: str) -> set[str]:
    """Return the modules of dkv that a module imports."""
    file = sys.modules[module].__file__
    assert file is not None
    names = set[str]()
    for node in ast.walk(ast.parse(Path(file).read_text())):
        if isinstance(node, ast.ImportFrom) and node.module:
            names |= {node.module, *(f"{node.module}.{alias.name}" for alias in node.names)}
    return {n for n in names & sys.modules.keys() if n.startswith("dkv")}


class _Loader(SourceFileLoader):
    def get_code(self, fullname: str) -> Any:
        source = Path(self.path).read_text() + _ADDITIONS.get(fullname, "")
        return compile(source, self.path, "exec")


class _Finder(MetaPathFinder):
    def find_spec(
        self, fullname: str, path: Any, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        spec = PathFinder.find_spec(fullname, path, target)
        if spec is not None and fullname.startswith("dkv"):
            assert spec.origin is not None
            spec.loader = _Loader(fullname, spec.origin)
        return spec
