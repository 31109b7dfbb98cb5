"""Sets aside the files of a disk that the cluster does not count, so that its node can join again.

    former/              a cluster has disowned a disk here, so this directory never founds one
    former/moving-DISK/  the files of that disk must go here; the next start does or finishes that
    former/1/ former/2/  earlier data directories, whole; the highest number is the latest

Each step may be interrupted and repeated. The caller holds the directory's lock.
"""

import shutil
from contextlib import closing
from pathlib import Path

from dkv.errors import ExitCode, FatalError
from dkv.host.files import sync_directory
from dkv.limits import MAX_ARCHIVED_DIRECTORIES
from dkv_actors.storage.data_dir import list_node_files
from dkv_actors.storage.log_db import SqliteLogStore


def was_evicted(directory: Path) -> bool:
    """Whether a cluster has ever disowned a disk in this data directory."""
    return (directory / "former").is_dir()


def mark_evicted(directory: Path, disk: int) -> None:
    """Note durably that the files of this disk must be set aside. They may still be open. Raises
    `Fault` if the folder cannot be written."""
    try:
        (directory / "former" / f"moving-{disk}").mkdir(parents=True, exist_ok=True)
        sync_directory(directory / "former")
        sync_directory(directory)
    except OSError as error:
        raise _unwritable(directory, error) from error


def archive_evicted(directory: Path) -> Path | None:
    """Move the files of a disowned disk away, before any is opened. Returns where they are now;
    None if there were none, or if they never held an entry of a cluster. Raises `Fault`."""
    kept = None
    try:
        for moving in directory.glob("former/moving-*"):
            disk = _examine(directory)[0]  # somebody may have put another disk's files here since
            if moving.name == f"moving-{disk}" or (not disk and any(moving.iterdir())):
                for path in list_node_files(directory):
                    if path.name != "reserve":
                        path.rename(moving / path.name)
                sync_directory(moving)
                sync_directory(directory)
            if _examine(moving)[1]:
                kept = _keep(moving)
            else:
                (moving / "log.db").unlink(missing_ok=True)  # first: a part of it would be damage
                shutil.rmtree(moving)
            sync_directory(moving.parent)
    except OSError as error:
        raise _unwritable(directory, error) from error
    return kept


def _examine(directory: Path) -> tuple[int, bool]:
    """The disk id of the log in a folder (0: none), and whether it has more than a new log."""
    if not (directory / "log.db").exists():
        return 0, False
    with closing(SqliteLogStore(directory / "log.db")) as log:
        hard = log.hard_state()
        if hard is None:
            return 0, False
        return hard.disk_id, hard.base.index > 0 or bool(list(log.entries(2, 2)))


def _keep(moving: Path) -> Path:
    """Give the folder the next number, and delete the oldest ones beyond the limit."""
    numbers = sorted(int(path.name) for path in moving.parent.iterdir() if path.name.isdecimal())
    for number in numbers[::-1][MAX_ARCHIVED_DIRECTORIES - 1 :]:
        shutil.rmtree(moving.with_name(str(number)))
    return moving.rename(moving.with_name(str(max(numbers, default=0) + 1)))


def _unwritable(directory: Path, error: OSError) -> FatalError:
    message = f"the old files in {directory} cannot be set aside: {error.strerror}. Check its disk"
    return FatalError(ExitCode.DISK_UNWRITABLE, message)
