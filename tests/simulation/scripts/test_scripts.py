"""Runs every script in this directory, and tests how script errors are reported.

A script drives a simulated cluster. Its first line is a summary, lines with ">" are commands, and
lines with "=" are assertions.
"""

from pathlib import Path

import pytest

from tests.support.simulator.scripting.runner import ScriptAssertionError, run_script

SCRIPTS = sorted(Path(__file__).parent.glob("*.txt"))


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda path: path.stem)
def test_script_passes(script: Path) -> None:
    run_script(script.read_text())


def test_failed_assertion_reports_its_line() -> None:
    text = "Two nodes cannot both lead.\n> create 2 nodes\n> start\n> until serving\n= all: leader"
    with pytest.raises(ScriptAssertionError, match="is follower") as failure:
        run_script(text)
    assert failure.value.__notes__ == ["line 5: = all: leader"]


@pytest.mark.parametrize("text", ["> create 2 nodes\n= all: down", "It shows nothing.\n> start"])
def test_script_requires_summary_and_assertion(text: str) -> None:
    with pytest.raises(AssertionError, match="a script"):
        run_script(text)
