"""The worked example in CONTRIBUTING.md fits the current source."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[3]


def test_each_change_of_the_example_has_its_place() -> None:
    page = (ROOT / "CONTRIBUTING.md").read_text("utf-8")
    hunks = re.findall(r"^--- (\S+)\n((?:[ +].*\n)+)", page, re.MULTILINE)
    assert hunks
    for path, hunk in hunks:
        context = "".join(line[1:] for line in hunk.splitlines(keepends=True) if line[0] == " ")
        count = (ROOT / path).read_text("utf-8").count(f"\n{context}")
        assert count == 1, f"update the example's change to {path}:\n{hunk}"
