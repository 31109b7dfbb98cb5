"""A made-up next release of dkv, for upgrade tests.

It is the current source plus one feature of each kind, all of which require the next feature level:

- the operation `put_new`, which sets a key only if it is absent
- the argument `before` of `delete`, which deletes a key only if its revision is lower
- the compare target `size`, which is the length of a key's value
- the relation `>=`
- the existing operation `lease_renew` inside a transaction

`write` and `copy_source` are for real nodes. `assemble` builds a node's components for the
simulator, where both releases run in one process.
"""

import ast
import shutil
import sys
from functools import cache
from importlib import import_module
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import Any

from dkv._release import CURRENT_RELEASE, Release
from dkv_actors.runtime.assembly import Actors

ROOT = Path(__file__).resolve().parents[3]
NEXT = Release(CURRENT_RELEASE.level + 1, "99.0.0")


# The source that is appended to each module.
_FEATURE_PATCHES = {
    "dkv._protocol.ops": f"""

@register
class Delete(Delete):
    before: Annotated[int | None, Rules(level={NEXT.level}, txn_level=None)] = None

@register
class PutNew(Operation):
    kind = replace(Put.kind, level={NEXT.level}, txn_level=None)

    key: _Key
    value: Put.__annotations__["value"]

@register
class LeaseRenew(LeaseRenew):
    kind = replace(LeaseRenew.kind, txn_level={NEXT.level})
""",
    "dkv._protocol.txn": f"""

TARGETS["size"] = Target(int, level={NEXT.level})
RELATIONS[">="] = Relation(lambda left, right: left >= right, level={NEXT.level})
""",
    "dkv_actors.core.kv.txn": """

def _renew(evaluator, op):
    if record := evaluator._state.leases.by_id.get(op.lease):
        evaluator.granted_leases[op.lease] = record.ttl_ms
    return record.ttl_ms if record else 0

_TARGET_READERS["size"] = lambda evaluator, key: len(evaluator._read_value(key))
_HANDLERS[ops.LeaseRenew] = _renew
""",
    "dkv_actors.core.kv.apply": """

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
_VERSION_PATCHES = {
    "dkv": f'\n__version__ = "{NEXT.version}"\n',
    "dkv._release": f"\nCURRENT_RELEASE = Release({NEXT.level}, __version__)\n",
}


# -- for real nodes --------------------------------------------------------------------------------
def write(directory: Path) -> None:
    """Append each patch to the file in `directory` that has the path of its module.

    Appending the patches to an installation of the current release turns it into the next release.
    """
    for module, patch in (_FEATURE_PATCHES | _VERSION_PATCHES).items():
        origin = sys.modules[module].__file__
        assert origin is not None
        file = directory / Path(origin).relative_to(ROOT)
        file.parent.mkdir(parents=True, exist_ok=True)
        with file.open("a") as output:
            output.write(patch)


def copy_source(directory: Path) -> Path:
    """Put the packages of the next release into `directory`, and return it."""
    for package in ("dkv", "actors", "services", "cli"):
        shutil.copytree(ROOT / package, directory / package)
    write(directory)
    return directory


# -- for the simulator -----------------------------------------------------------------------------
def assemble(*args: Any, **kwargs: Any) -> Actors:
    """Like `dkv_actors.runtime.assembly.assemble`, but with the code of the next release."""
    actors: Actors = import_patched_assembly().assemble(*args, **kwargs)
    return actors


@cache
def import_patched_assembly() -> ModuleType:
    """Import a patched second copy of `dkv_actors.runtime.assembly` and the affected modules.

    All other modules, such as those that define messages and errors, are shared by both releases.
    """
    # A package is unloaded after its modules, and restored before them.
    originals = {name: sys.modules[name] for name in sorted(_find_affected_modules())}
    finder = _PatchingFinder()
    for name in reversed(originals):
        _unload(name)
    sys.meta_path.insert(0, finder)
    try:
        return import_module("dkv_actors.runtime.assembly")
    finally:
        sys.meta_path.remove(finder)
        for name, module in originals.items():
            sys.modules[name] = module
            package, _, basename = name.rpartition(".")
            setattr(sys.modules[package], basename, module)


def _unload(name: str) -> None:
    del sys.modules[name]
    package, _, basename = name.rpartition(".")
    delattr(sys.modules[package], basename)


def _find_affected_modules() -> set[str]:
    """Return the patched modules and all modules of a node that import them, even indirectly."""
    imports: dict[str, set[str]] = {}
    affected = set[str]()
    frontier = {"dkv_actors.runtime.assembly"}
    while frontier:
        imports |= {name: _find_imports(name) for name in frontier}
        frontier = {
            name for dependencies in imports.values() for name in dependencies
        } - imports.keys()
    frontier = {*_FEATURE_PATCHES}
    while frontier:
        affected |= frontier
        frontier = {
            name for name, dependencies in imports.items() if dependencies & affected
        } - affected
    return affected


def _find_imports(module: str) -> set[str]:
    """Return the modules of dkv that a module imports."""
    if module == "dkv":
        # The package imports the client only on demand, which never happens in a node.
        return set()
    file = sys.modules[module].__file__
    assert file is not None
    names = set[str]()
    for node in ast.walk(ast.parse(Path(file).read_text())):
        if isinstance(node, ast.ImportFrom) and node.module:
            names |= {node.module, *(f"{node.module}.{alias.name}" for alias in node.names)}
    return {n for n in names & sys.modules.keys() if n.startswith("dkv")}


class _PatchingLoader(SourceFileLoader):
    def get_code(self, fullname: str) -> Any:
        source = Path(self.path).read_text() + _FEATURE_PATCHES.get(fullname, "")
        return compile(source, self.path, "exec")


class _PatchingFinder(MetaPathFinder):
    def find_spec(
        self, fullname: str, path: Any, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        spec = PathFinder.find_spec(fullname, path, target)
        if spec is not None and fullname.startswith("dkv"):
            assert spec.origin is not None
            spec.loader = _PatchingLoader(fullname, spec.origin)
        return spec
