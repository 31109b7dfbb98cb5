"""What was promised is still there, with the same meaning (docs/stability.md)."""

from pathlib import Path

import pytest

from tests.golden.public_api import LISTS
from tests.golden.golden_files import promises, read
from tests.golden.json_fields import record_fields

BROKEN = "this was promised (docs/stability.md), and is missing or has another meaning"
NEW = "this lasts from now on. If its name is good, type `python -m tests.golden`"


def compare(name: str, found: set[str]) -> None:
    recorded = read(name)
    missing = sorted(recorded - found)
    new = sorted(found - recorded)
    assert not missing, "\n".join((f"{name}: {BROKEN}:", *missing))
    assert not new, "\n".join((f"{name}: {NEW}:", *new))


@pytest.mark.parametrize("name", LISTS)
def test_names_keep_their_meaning(name: str) -> None:
    compare(name, promises(LISTS[name]()))


@pytest.mark.slow
def test_json_output_keeps_its_fields(tmp_path: Path) -> None:
    compare("json_fields", promises(record_fields(tmp_path)))
