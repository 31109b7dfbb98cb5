"""A class name means one thing, so that a search for it finds only that concept."""

import ast
from collections import defaultdict
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
PACKAGES = ("dkv", "actors/dkv_actors", "services/dkv_services", "cli/dkv_cli")
EXEMPT_MODULE = "dkv/_protocol/ops.py"  # Its classes are always qualified, as in `ops.Watch`.


@pytest.mark.ci
def test_no_two_modules_define_a_class_of_the_same_name() -> None:
    modules_by_name = defaultdict(list)
    for package in PACKAGES:
        for path in (ROOT / package).rglob("*.py"):
            module = path.relative_to(ROOT).as_posix()
            for statement in ast.parse(path.read_bytes()).body:
                if isinstance(statement, ast.ClassDef) and module != EXEMPT_MODULE:
                    modules_by_name[statement.name].append(module)
    duplicates = {name: modules for name, modules in modules_by_name.items() if len(modules) > 1}
    assert modules_by_name
    assert not duplicates, "rename one class of each pair, or merge them if they mean the same"
