"""`dkv restore` says which option to set if a backup has values above the default limit."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from dkv.limits import DEFAULT_VALUE_BYTES
from dkv_cli.node.restore import restore
from tests.support.replica import Replica
from tests.support.sample_backup import back_up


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
