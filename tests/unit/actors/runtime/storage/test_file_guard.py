"""Files that another program deletes, renames or replaces while a node uses them."""

import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from dkv._errors import ExitCode, FatalError
from dkv._limits import MIB
from dkv_actors.runtime.storage.file_guard import FileGuard
from tests.support.processes.namespaces import sandbox_skip_reason
from tests.support.processes.network import run_privileged


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    path = tmp_path / "n1"
    path.mkdir()
    (path / "log.db").write_bytes(b"entries")
    return path


@pytest.fixture
def guard(directory: Path) -> FileGuard:
    guard = FileGuard(directory)
    guard.add(directory / "log.db")
    guard.check()
    return guard


def _replace_file(directory: Path) -> None:
    (directory / "copy").write_bytes(b"entries")
    (directory / "copy").rename(directory / "log.db")


def _replace_directory(directory: Path) -> None:
    """Replace the directory with an identical copy."""
    directory.rename(directory.with_name("old"))
    shutil.copytree(directory.with_name("old"), directory)


@pytest.mark.parametrize(
    "tamper",
    [
        lambda directory: (directory / "log.db").unlink(),
        lambda directory: (directory / "log.db").rename(directory / "log.db.bak"),
        _replace_file,
        shutil.rmtree,
        lambda directory: directory.rename(directory.with_name("old")),
        lambda directory: directory.parent.rename(directory.parent.with_name("elsewhere")),
        _replace_directory,
    ],
    ids=[
        "deleted",
        "renamed",
        "replaced",
        "directory deleted",
        "directory renamed",
        "parent renamed",
        "directory replaced",
    ],
)
def test_a_moved_deleted_or_replaced_file_is_noticed(
    directory: Path, guard: FileGuard, tamper: Callable[[Path], object]
) -> None:
    tamper(directory)
    with pytest.raises(FatalError, match="while the node was running") as caught:
        guard.check()
    assert caught.value.exit_code is ExitCode.FILES_CHANGED


def test_unrelated_files_and_content_changes_are_ignored(directory: Path, guard: FileGuard) -> None:
    (directory / "lost+found").mkdir()
    guard.check()
    (directory / "lost+found").rmdir()
    (directory / "log.db").write_bytes(b"more entries")
    guard.check()


def test_unregistered_file_may_be_deleted(directory: Path, guard: FileGuard) -> None:
    guard.remove(directory / "log.db")
    (directory / "log.db").unlink()
    guard.check()


@pytest.mark.nightly  # This test mounts a file system.
def test_a_change_in_the_same_second_as_another_is_noticed(tmp_path: Path) -> None:
    """With one-second timestamps, the second change leaves the directory's mtime unchanged."""
    # The first check returns a reason if the test lacks the privileges that it needs.
    if sandbox_skip_reason() or shutil.which("mkfs.ext2") is None:
        pytest.skip("requires mkfs.ext2 and permission to mount")
    image = tmp_path / "image"
    volume = tmp_path / "volume"
    image.write_bytes(bytes(4 * MIB))
    volume.mkdir()
    # Inodes of 128 bytes have no room for fractions of a second.
    subprocess.run(["mkfs.ext2", "-q", "-I", "128", image], check=True, capture_output=True)
    run_privileged("mount", "-o", "loop", str(image), str(volume))
    try:
        (volume / "log.db").write_bytes(b"entries")
        guard = FileGuard(volume)
        guard.add(volume / "log.db")
        for _ in range(20):
            (volume / "harmless").touch()
            guard.check()
            (volume / "log.db").rename(volume / "log.db.bak")
            with pytest.raises(FatalError):
                guard.check()
            (volume / "log.db.bak").rename(volume / "log.db")
            (volume / "harmless").unlink()
    finally:
        run_privileged("umount", str(volume))
