"""Runs each binding against the conformance suite, and against a cluster whose nodes are killed.

bindings/run.sh does the work. A binding is skipped if its toolchain is missing. The builds are
slow, so these tests run nightly.
"""

import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
TIMEOUT_S = 1800


@pytest.mark.timeout(TIMEOUT_S)
@pytest.mark.parametrize("name", ["cpp", "ruby", "rust"])
@pytest.mark.nightly
def test_binding_conforms_and_loses_no_write(name: str) -> None:
    command = ["sh", str(ROOT / "bindings" / "run.sh"), name]
    result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    if "skipped, toolchain not installed" in result.stdout:
        pytest.skip(result.stdout.strip())
    assert result.returncode == 0, result.stdout + result.stderr
