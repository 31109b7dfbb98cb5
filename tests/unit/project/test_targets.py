"""A newcomer finds the two commands at once, and every test has a target that runs it."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
SCREEN_LINES = 24


@pytest.mark.parametrize("target", ["run", "test"])
def test_the_first_screen_of_the_readme_names_the_command(target: str) -> None:
    screen = (ROOT / "README.md").read_text().splitlines()[:SCREEN_LINES]
    assert ["$", "make", target] in [line.split()[:3] for line in screen]
    assert re.search(rf"^{target}:", (ROOT / "Makefile").read_text(), re.MULTILINE)


def test_nothing_lands_without_both_halves_of_the_tests() -> None:
    lines = (ROOT / ".ci" / "run").read_text().splitlines()
    assert {"make check", "make test", "make test-system"} <= set(lines)


def test_make_test_long_selects_every_file_that_has_a_larger_size() -> None:
    texts = {path: path.read_text() for path in (ROOT / "tests").rglob("test_*.py")}
    unmarked = [
        path
        for path, text in texts.items()
        if re.search(r'\bIS_LONG\b|"DKV_LONG"', text) and "pytest.mark.grows" not in text
    ]
    assert not unmarked, "mark a test `grows` if it has a larger size, or `long` instead of a skip"
