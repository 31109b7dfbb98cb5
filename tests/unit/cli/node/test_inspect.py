"""`dkv inspect` reports a directory of which it can read nothing."""

from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner

from dkv._errors import ExitCode
from dkv_actors.core.log_store import DIRECTORY_FORMAT, HardState
from dkv_actors.runtime.storage.log_db import SqliteLogStore
from dkv_cli.node.inspect import inspect


@pytest.mark.parametrize(
    ("number", "code"),
    [
        (DIRECTORY_FORMAT - 1, ExitCode.WRONG_DIRECTORY),
        (DIRECTORY_FORMAT + 1, ExitCode.UPGRADE_REQUIRED),
    ],
)
def test_another_format_gives_the_nodes_error(tmp_path: Path, number: int, code: ExitCode) -> None:
    with closing(SqliteLogStore(tmp_path / "log.db")) as log_store:
        log_store.create(HardState(number, "n1", 7, False, b"", b""), ())
    result = CliRunner().invoke(inspect, [str(tmp_path)], catch_exceptions=False)
    assert result.exit_code == code
    assert result.stdout.startswith(f"data directory {tmp_path} has format {number}")
