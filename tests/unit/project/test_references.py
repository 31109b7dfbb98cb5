"""The dotted paths that comments and docstrings quote, such as `dkv._ids`, exist."""

import pkgutil
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
DIRECTORIES = ("dkv", "actors", "services", "cli", "tests", "benchmarks")
_QUOTED_PATH = re.compile(r"`((?:dkv|dkv_actors|dkv_services|dkv_cli)(?:\.\w+)+)`")


def exists(dotted_path: str) -> bool:
    try:
        pkgutil.resolve_name(dotted_path)
    except ImportError, AttributeError:
        return False
    return True


@pytest.mark.ci
def test_quoted_dotted_paths_exist() -> None:
    references = [
        (path.relative_to(ROOT).as_posix(), dotted_path)
        for directory in DIRECTORIES
        for path in (ROOT / directory).rglob("*.py")
        for dotted_path in _QUOTED_PATH.findall(path.read_text(encoding="utf-8"))
    ]
    assert references
    assert [f"{file}: {name}" for file, name in references if not exists(name)] == []
