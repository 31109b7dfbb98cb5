"""Import rules that the contracts in .importlinter cannot express."""

import ast
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import dkv.client
import dkv.lowlevel

TESTS = Path(__file__).parents[2]
RECIPES = sorted((TESTS.parent / "dkv" / "recipes").rglob("*.py"))
_UNRELATED_TO_THE_CLIENT = (
    "dkv._compat.",
    "dkv._errors.",
    "dkv._guard.",
    "dkv._host.",
    "dkv._limits.",
    "dkv._pause.",
    "dkv._retry_log.",
    "dkv._running_work.",
    "dkv._schedule_record.",
    "dkv._stored_json.",
    "dkv._text.",
    "dkv._unix_time.",
)


def test_importing_the_client_loads_only_the_library() -> None:
    script = "import sys; from dkv import Client; print(*sys.modules)"
    loaded_modules = subprocess.check_output([sys.executable, "-c", script], text=True).split()
    unwanted_modules = {"dkv_actors", "dkv_services", "dkv_cli", "asyncio", "sqlite3", "click"}
    assert unwanted_modules.isdisjoint(loaded_modules)


@pytest.mark.ci
def test_the_package_and_the_pytest_plugin_load_the_client_lazily() -> None:
    script = "import sys; from dkv import pytest_plugin; print(*sys.modules)"
    loaded_modules = subprocess.check_output([sys.executable, "-c", script], text=True).split()
    ours = {name for name in loaded_modules if name.startswith(("dkv.", "dkv_", "zmq"))}
    assert ours == {"dkv.pytest_plugin"}


def find_imports(path: Path) -> Iterator[str]:
    """Yield the dotted name of everything that a file imports."""
    for node in ast.walk(ast.parse(path.read_bytes())):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


@pytest.mark.ci
def test_only_mutants_import_test_modules() -> None:
    """A mutant is a deliberately injected bug. It imports the test that must detect the bug."""
    violations = [
        f"{path} imports {name}"
        for path in TESTS.rglob("*.py")
        if path.parent != TESTS / "simulation" / "mutants"
        for name in find_imports(path)
        if name.startswith("tests.") and (".test_" in name or ".conftest" in name)
    ]
    assert not violations, "move the shared code to tests/support"


def test_commands_leave_the_encoding_of_json_to_the_output_module() -> None:
    """Plain `json.dumps` is harmless, because its output is ASCII."""
    package = TESTS.parent / "cli" / "dkv_cli"
    users = [
        path.relative_to(package).as_posix()
        for path in package.rglob("*.py")
        if re.search(rb"\b(dump_json|ensure_ascii|msgspec\.json)\b", path.read_bytes())
    ]
    assert users == ["output.py"], "use `format_json`, which suits the encoding of standard output"


def test_recipes_import_only_the_public_api() -> None:
    public_names = {f"dkv.client.{name}" for name in dkv.client.__all__}
    public_names |= {"dkv.lowlevel", *(f"dkv.lowlevel.{name}" for name in dkv.lowlevel.__all__)}
    imports = {name for path in RECIPES for name in find_imports(path) if name.startswith("dkv")}
    assert imports & public_names
    assert not [
        name
        for name in imports - public_names
        if not name.startswith(("dkv.recipes.", *_UNRELATED_TO_THE_CLIENT))
    ]


@pytest.mark.ci
def test_no_module_assigns_private_attributes_of_another() -> None:
    allowed = {
        ("core", "other._files"),  # This is an object of the same module.
        # Celery has no public way to drop the connections that it has made with other options.
        ("celery", "app._pool"),
        ("celery", "app.amqp._producer_pool"),
    }
    assert not [
        f"{path}:{node.lineno} assigns {ast.unparse(node)}"
        for package in ("dkv", "actors", "services", "cli")
        for path in (TESTS.parent / package).rglob("*.py")
        if not path.stem.endswith("_pb2")
        for node in ast.walk(ast.parse(path.read_bytes()))
        if isinstance(node, ast.Attribute)
        and not isinstance(node.ctx, ast.Load)
        and node.attr.startswith("_")
        and not node.attr.endswith("__")
        and ast.unparse(node.value) not in ("self", "cls")
        and (path.stem, ast.unparse(node)) not in allowed
    ]


def test_recipes_use_private_attributes_only_of_themselves() -> None:
    assert not [
        f"{path.name}:{node.lineno} uses {ast.unparse(node)}"
        for path in RECIPES
        for node in ast.walk(ast.parse(path.read_bytes()))
        if isinstance(node, ast.Attribute)
        and node.attr.startswith("_")
        and not node.attr.endswith("__")
        # `_inner` is the asynchronous recipe to which a blocking one delegates.
        and ast.unparse(node.value) not in ("self", "cls", "super()", "self._inner")
    ]
