"""Tests each client in another language with the kit, and with a cluster whose nodes are killed.

bindings/run.sh builds and tests each client. A client without its toolchain is skipped by name. The
builds take long, so only `make test-long` runs this.
"""

import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
SECONDS_MAX = 900


@pytest.mark.timeout(SECONDS_MAX)
@pytest.mark.parametrize("name", ["cpp", "ruby", "rust"])
@pytest.mark.long
def test_a_binding_keeps_the_rules_and_loses_nothing(name: str) -> None:
    command = ["sh", str(ROOT / "bindings" / "run.sh"), name]
    run = subprocess.run(command, capture_output=True, text=True, timeout=SECONDS_MAX, check=False)
    if "skipped, its toolchain" in run.stdout:
        pytest.skip(run.stdout.strip())
    assert run.returncode == 0, run.stdout + run.stderr
