"""mypy catches mistakes in dkv's own messages and in the generated etcd messages."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]

PROGRAM = """
from dkv_services.etcd.proto.etcd_pb2 import PutRequest
from dkv_actors.core.messages.messages import AppendAccepted

AppendAccepted(term=1, index=2, checksum=b"")
AppendAccepted(term=1, index=2)

PutRequest(key=b"k", prev_kv=True)
PutRequest(key=b"k", prev_kw=True)
"""


@pytest.mark.ci
def test_mypy_rejects_a_missing_message_field_and_a_misspelt_etcd_field(tmp_path: Path) -> None:
    program = tmp_path / "program.py"
    program.write_text(PROGRAM)
    options = ["--follow-imports=silent", f"--cache-dir={tmp_path / 'cache'}"]
    result = subprocess.run(
        [sys.executable, "-m", "mypy", *options, str(program)],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    errors = [line for line in result.stdout.splitlines() if ": error:" in line]
    assert len(errors) == 2, result.stdout + result.stderr
    missing_field, misspelt_field = errors
    assert '"checksum" in call to "AppendAccepted"' in missing_field
    assert 'Unexpected keyword argument "prev_kw"' in misspelt_field
