"""`make bench-breadth` runs each of its rows."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.breadth.rows import SECTIONS
from benchmarks.harness import machine


def measure(directory: Path, rows: str) -> list[list[str]]:
    """Run the benchmark on tiny inputs, and return the words of each line of results."""
    try:
        machine.check_disk(directory)
    except machine.SetupError as error:
        pytest.skip(str(error))
    options = ["--rounds=1", "--sizes", "20", "30", "--rows", rows]
    output = subprocess.check_output(
        [sys.executable, "-m", "benchmarks.breadth", *options],
        cwd=machine.ROOT,
        env=os.environ | {"TMPDIR": str(directory)},
        text=True,
    )
    assert not list(directory.glob("dkv-*"))
    return [line.split() for line in output.splitlines() if line.partition("/")[0] in SECTIONS]


def test_row_is_measured_through_each_interface(tmp_path: Path) -> None:
    assert [words[:2] for words in measure(tmp_path, "keys/add")] == [
        ["keys/add", interface] for interface in ("Client", "AsyncClient", "dkvctl")
    ]


@pytest.mark.nightly
@pytest.mark.parametrize("section", [name for name in SECTIONS if name != "django"])
def test_every_row_runs(tmp_path: Path, section: str) -> None:
    """Django's rows need another interpreter."""
    names = {words[0] for words in measure(tmp_path, f"{section}/*")}
    assert names == {f"{section}/{row.name}" for row in SECTIONS[section].rows}
