"""`dkv restore` raises the limits of a backup's cluster if it is told to, and never lowers them."""

from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner

from dkv.errors import Misconfigured
from dkv.limits import MIB, ClusterLimits
from dkv.messages.entries import Entry, read_genesis
from dkv_actors.storage.data_dir import DataDirectory
from dkv_cli.node.restore import restore
from tests.unit.actors.storage.test_restore import DATA, LIMITS


def restored(directory: Path, *words: str, **variables: str) -> ClusterLimits:
    (directory / "backup").write_bytes(DATA)
    member = ("--name=n1", "--initial-cluster=n1", "--insecure", f"--data-dir={directory / 'n1'}")
    arguments = [str(directory / "backup"), *member, *words]
    done = CliRunner().invoke(restore, arguments, env=variables, catch_exceptions=False)
    assert done.exit_code == 0, done.output
    with (
        closing(DataDirectory(directory / "n1")) as data_directory,
        closing(data_directory.log_store()) as log,
    ):
        hard = log.hard_state()
    assert hard is not None
    limits = read_genesis(Entry(1, 0, 0, 0, 0, hard.genesis, hard.genesis_checksum))[1]
    assert f"--value-bytes-max {limits.value_bytes_max} " in done.output
    return limits


def test_without_options_the_limits_are_those_of_the_backup(tmp_path: Path) -> None:
    assert restored(tmp_path) == LIMITS != ClusterLimits()


def test_options_and_variables_raise_the_limits(tmp_path: Path) -> None:
    limits = restored(tmp_path, "--value-bytes-max=3MiB", DKV_REQUEST_BYTES_MAX="4MiB")
    assert limits == LIMITS._replace(value_bytes_max=3 * MIB, request_bytes_max=4 * MIB)


@pytest.mark.parametrize(
    ("option", "complaint"),
    [
        ("--value-bytes-max=1999999", "the backup has 2000000: a restore only raises"),
        ("--request-bytes-max=2099999", "the backup has 2100000: a restore only raises"),
        ("--value-bytes-max=3MiB", "request-bytes-max must exceed key and value"),
        ("--request-bytes-max=25MiB", "at most 24 MiB"),
    ],
)
def test_a_limit_that_falls_or_does_not_fit_leaves_nothing(
    tmp_path: Path, option: str, complaint: str
) -> None:
    with pytest.raises(Misconfigured, match=complaint):
        restored(tmp_path, option)
    assert not (tmp_path / "n1").exists()
