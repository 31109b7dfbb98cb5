"""A file that cannot be examined is not taken for a missing one."""

from collections.abc import Callable
from pathlib import Path

import pytest

from dkv._host.files import exists, is_dir, is_file, list_matching
from dkv_actors.runtime.storage.archive import was_evicted
from dkv_actors.runtime.storage.restore_marker import has_data
from dkv_services.certs.revocation_file import read_revocations
from dkv_services.certs.rotation_file import read_progress


@pytest.mark.usefixtures("enforced_permissions")
@pytest.mark.parametrize(
    ("read", "mode"),
    [
        pytest.param(has_data, 0o300, id="data that cannot be listed"),
        pytest.param(has_data, 0o600, id="data"),
        pytest.param(was_evicted, 0o600, id="eviction"),
        pytest.param(read_revocations, 0o600, id="revocations"),
        pytest.param(read_progress, 0o600, id="rotation"),
    ],
)
def test_denial_is_reported(tmp_path: Path, read: Callable[[Path], object], mode: int) -> None:
    tmp_path.chmod(mode)
    try:
        with pytest.raises(PermissionError, match=tmp_path.name):
            read(tmp_path)
    finally:
        tmp_path.chmod(0o700)


@pytest.mark.usefixtures("enforced_permissions")
def test_new_volume_has_no_data(tmp_path: Path) -> None:
    (tmp_path / "lost+found").mkdir(mode=0)
    assert not has_data(tmp_path)
    (tmp_path / "lost+found").rmdir()


@pytest.mark.parametrize("name", ["missing", "file/child"])
def test_missing_path_is_no_error(tmp_path: Path, name: str) -> None:
    (tmp_path / "file").touch()
    path = tmp_path / name
    assert not any(check(path) for check in (exists, is_file, is_dir))
    assert list_matching(path, "*") == []
