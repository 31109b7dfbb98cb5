"""`dkv inspect` reports a directory of which it can read nothing."""

from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner

from dkv._errors import ExitCode, FatalError
from dkv_actors.core.log_store import DIRECTORY_FORMAT, HardState
from dkv_actors.runtime.storage.log_db import SqliteLogStore
from dkv_cli.node.inspect import inspect
from dkv_services.restore.quorum_loss import replay_directory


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


@pytest.mark.parametrize("has_state", [False, True])
def test_only_a_directory_without_a_state_is_called_empty(tmp_path: Path, has_state: bool) -> None:
    (tmp_path / "log.db").touch()
    if has_state:
        (tmp_path / "state.db").touch()
    result = CliRunner().invoke(inspect, [str(tmp_path)], catch_exceptions=False)
    assert result.exit_code == ExitCode.STORAGE_FAULT
    with pytest.raises(FatalError) as caught, replay_directory(tmp_path):
        pass
    for message in (result.stdout, str(caught.value)):
        assert (f"{tmp_path} contains state.db" in message) == has_state
        assert ("safe to empty" in message) != has_state
