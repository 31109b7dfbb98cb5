"""`dkv restore` says which option to set if a backup exceeds the value limit or the quota."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from dkv._limits import DEFAULT_VALUE_BYTES
from dkv_cli.node.restore import restore
from tests.support.actors.replica import Replica
from tests.support.backup.sample_backup import back_up


@pytest.mark.parametrize("size", [DEFAULT_VALUE_BYTES, DEFAULT_VALUE_BYTES + 1])
def test_restore_names_option_only_for_large_values(tmp_path: Path, size: int) -> None:
    replica = Replica()
    replica.put(b"large", bytes(size))
    replica.put(b"small", b"v")
    (tmp_path / "backup").write_bytes(back_up(replica))
    options = ("--name=n1", "--initial-cluster=n1", "--insecure", f"--data-dir={tmp_path / 'n1'}")
    result = CliRunner().invoke(restore, [str(tmp_path / "backup"), *options])
    assert result.exit_code == 0, result.output
    assert (f"--value-bytes-max {size} " in result.output) == (size > DEFAULT_VALUE_BYTES)


@pytest.mark.parametrize(("quota", "warns"), [("1MiB", True), ("2MiB", False), ("0", False)])
def test_restore_above_quota_names_the_value_to_set(
    tmp_path: Path, quota: str, warns: bool
) -> None:
    replica = Replica()
    for _ in range(2):  # History does not count.
        replica.put(b"large", bytes(2**20))
    (tmp_path / "backup").write_bytes(back_up(replica))
    options = ("--name=n1", "--initial-cluster=n1", "--insecure", f"--data-dir={tmp_path / 'n1'}")
    runner = CliRunner(env={"DKV_QUOTA": quota})
    result = runner.invoke(restore, [str(tmp_path / "backup"), *options])
    assert result.exit_code == 0, result.output
    assert ("--quota 2MiB " in result.output) == warns
