"""The example service passes its own tests, when run as a user would."""

import subprocess
import sys
from pathlib import Path

import pytest

EXAMPLE = Path(__file__).parents[3] / "examples" / "fastapi_service"


def test_example_passes_its_tests() -> None:
    pytest.importorskip("fastapi")
    command = [sys.executable, "-m", "pytest", "-p", "dkv.pytest_plugin", "test_greeter.py"]
    result = subprocess.run(command, cwd=EXAMPLE, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
