"""Tests for overriding the cluster limits with `dkv restore`."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from dkv.errors import Misconfigured
from dkv.limits import MIB, ClusterLimits
from dkv.messages.entries import read_genesis
from dkv_cli.node.restore import restore
from tests.support.sample_backup import BACKUP, LIMITS, read_genesis_entry


def restore_and_read_limits(directory: Path, *args: str, **variables: str) -> ClusterLimits:
    (directory / "backup").write_bytes(BACKUP)
    member_options = (
        "--name=n1",
        "--initial-cluster=n1",
        "--insecure",
        f"--data-dir={directory / 'n1'}",
    )
    arguments = [str(directory / "backup"), *member_options, *args]
    result = CliRunner().invoke(restore, arguments, env=variables, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    # The first log entry, the genesis entry, holds the cluster's limits.
    _bootstrap_settings, limits = read_genesis(read_genesis_entry(directory / "n1"))
    assert f"--value-bytes-max {limits.value_bytes_max} " in result.output
    assert "revisions   will jump forward" in result.output
    return limits


def test_limits_default_to_those_of_backup(tmp_path: Path) -> None:
    assert restore_and_read_limits(tmp_path) == LIMITS != ClusterLimits()


def test_options_and_variables_increase_limits(tmp_path: Path) -> None:
    limits = restore_and_read_limits(
        tmp_path, "--value-bytes-max=3MiB", DKV_REQUEST_BYTES_MAX="4MiB"
    )
    assert limits == LIMITS._replace(value_bytes_max=3 * MIB, request_bytes_max=4 * MIB)


@pytest.mark.parametrize(
    ("option", "message"),
    [
        ("--value-bytes-max=1999999", "must be at least 2000000 .the limit in the backup"),
        ("--request-bytes-max=2099999", "must be at least 2100000 .the limit in the backup"),
        ("--value-bytes-max=3MiB", "must be at least 1 KiB more than"),
        ("--request-bytes-max=25MiB", "at most 24 MiB"),
    ],
)
def test_lower_or_inconsistent_limit_is_rejected(tmp_path: Path, option: str, message: str) -> None:
    with pytest.raises(Misconfigured, match=message):
        restore_and_read_limits(tmp_path, option)
    assert not (tmp_path / "n1").exists()
