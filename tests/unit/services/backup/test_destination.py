"""The directory that the agent writes to: its volume may be absent, and it may be in a checkout."""

import shutil
import subprocess
from pathlib import Path

import pytest

from dkv._errors import Misconfigured
from dkv_services.backup.object_store import StorageUnreachableError
from dkv_services.backup.stores import open_destination
from tests.support.backup.scripted_history import ScriptedHistory
from tests.support.backup.store_contract import list_names, write_object
from tests.support.external.git import needs_git


def test_missing_or_empty_directory_needs_create(tmp_path: Path) -> None:
    root = tmp_path / "backups"
    with pytest.raises(Misconfigured, match=r"does not exist; mount .* --create"):
        open_destination(str(root), create=False)
    assert not root.exists()
    open_destination(str(root), create=True)
    (root / "lost+found").mkdir()
    with pytest.raises(Misconfigured, match=r"is empty; mount .* --create"):
        open_destination(str(root), create=False)
    write_object(open_destination(str(root), create=True), "timeline/a")
    for create in (False, True):
        assert list_names(open_destination(str(root), create=create)) == ["timeline/a"]


@pytest.mark.parametrize("has_written", [False, True])
@pytest.mark.parametrize("left_behind", [None, "", "NOT_MOUNTED"])
def test_store_fails_until_its_volume_is_back(
    tmp_path: Path, left_behind: str | None, has_written: bool
) -> None:
    root = tmp_path / "mnt"
    write_object(open_destination(str(root), create=True), "timeline/a")
    store = open_destination(str(root), create=True)
    if has_written:
        write_object(store, "timeline/a")
    root.rename(tmp_path / "volume")
    if left_behind is not None:
        (root / left_behind).mkdir(parents=True)
    before = set(tmp_path.rglob("*"))
    for name in ("timeline/b", "successor/b"):
        with pytest.raises(StorageUnreachableError, match="has vanished"):
            write_object(store, name)
    with pytest.raises(StorageUnreachableError, match="has vanished"):
        list(store.list("timeline/"))
    assert set(tmp_path.rglob("*")) == before
    shutil.rmtree(root, ignore_errors=True)
    (tmp_path / "volume").rename(root)
    write_object(store, "timeline/b")
    assert list_names(store) == ["timeline/a", "timeline/b"]


def test_old_timeline_may_be_deleted(tmp_path: Path) -> None:
    store = open_destination(str(tmp_path), create=True)
    write_object(store, "old/a")
    write_object(store, "new/a")
    shutil.rmtree(tmp_path / "old")
    write_object(store, "new/b")
    assert list_names(store) == ["new/a", "new/b"]


@pytest.mark.ci
@needs_git
def test_git_stages_only_the_files_of_the_user(tmp_path: Path) -> None:
    subprocess.run(["git", "init", "-q", str(tmp_path)], check=True)
    theirs = [f"existing/{name}" for name in (".gitignore", f"{'0' * 32}/notes", "notes")]
    for path in map(tmp_path.joinpath, theirs):
        path.parent.mkdir(exist_ok=True)
        path.write_text("mine")
    ScriptedHistory(open_destination(str(tmp_path / "existing"), create=True), b"\xbb" * 16)
    (tmp_path / "existing" / ("bb" * 16) / ".gitignore").unlink()  # Like an older release's.
    for name in ("existing", "new/backups"):
        ScriptedHistory(open_destination(str(tmp_path / name), create=True))
    command = ["git", "ls-files", "--others", "--exclude-standard"]
    assert subprocess.check_output(command, cwd=tmp_path, text=True).split() == theirs
    assert (tmp_path / "existing/.gitignore").read_text() == "mine"
    assert (tmp_path / "new/backups/.gitignore").exists()
