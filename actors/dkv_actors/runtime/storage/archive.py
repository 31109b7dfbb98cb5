"""Archives the files of an evicted node, so that it can join again with an empty data directory.

A node is evicted when its cluster no longer accepts its data directory. The files are marked at
once, and moved at the next start. The mark names them by their disk id.

    former/              exists after the first eviction; the node then never bootstraps a cluster
    former/moving-ID/    marks the files with this disk id for archiving at the next start
    former/1/ former/2/  archived data directories; the highest number is the newest

Each step can be interrupted and repeated. Callers must hold the data directory's lock.
"""

import shutil
from contextlib import closing
from pathlib import Path

from dkv._errors import ExitCode, FatalError
from dkv._host.files import exists, is_dir, list_matching, sync_directory
from dkv_actors.runtime.storage.data_dir import list_node_files
from dkv_actors.runtime.storage.log_db import SqliteLogStore

MAX_ARCHIVED_DIRECTORIES = 2  # Data directories that a node keeps from earlier memberships.


def was_evicted(directory: Path) -> bool:
    """Return whether a cluster has ever evicted the node in this data directory."""
    return is_dir(directory / "former")


def mark_evicted(directory: Path, disk_id: int) -> None:
    """Durably mark the files with this disk id for archiving. They may still be open.

    Raises:
        FatalError: The directory cannot be written.
    """
    try:
        (directory / "former" / f"moving-{disk_id}").mkdir(parents=True, exist_ok=True)
        sync_directory(directory / "former")
        sync_directory(directory)
    except OSError as error:
        raise _unwritable_error(directory, error) from error


def archive_evicted(directory: Path) -> Path | None:
    """Archive the files that `mark_evicted` has marked. Call this before opening any of them.

    Returns:
        The archive directory. None if no files were marked, or if they were deleted because they
        contained no replicated entries.

    Raises:
        FatalError: The files cannot be read or moved.
    """
    archive_path = None
    try:
        for staging_dir in list_matching(directory / "former", "moving-*"):
            # An operator may have replaced the files since they were marked.
            disk_id = _read_disk_id(directory)
            is_partly_moved = not disk_id and any(staging_dir.iterdir())
            if staging_dir.name == f"moving-{disk_id}" or is_partly_moved:
                for path in list_node_files(directory):
                    if path.name != "reserve":  # This file only reserves disk space.
                        path.rename(staging_dir / path.name)
                sync_directory(staging_dir)
                sync_directory(directory)
            if _has_replicated_entries(staging_dir):
                archive_path = _rotate_archives(staging_dir)
            else:
                # Delete log.db before its WAL. Otherwise a crash in between would leave log.db
                # without the WAL, and the next start would consider it corrupt.
                (staging_dir / "log.db").unlink(missing_ok=True)
                shutil.rmtree(staging_dir)
            sync_directory(staging_dir.parent)
    except OSError as error:
        raise _unwritable_error(directory, error) from error
    return archive_path


def _read_disk_id(directory: Path) -> int:
    """Return the disk id from the directory's log, or 0 if there is none."""
    if not exists(directory / "log.db"):
        return 0
    with closing(SqliteLogStore(directory / "log.db")) as log:
        hard_state = log.hard_state()
        return hard_state.disk_id if hard_state else 0


def _has_replicated_entries(directory: Path) -> bool:
    """Return whether the log ever grew beyond entry 1, which every node creates by itself."""
    if not exists(directory / "log.db"):
        return False
    with closing(SqliteLogStore(directory / "log.db")) as log:
        hard_state = log.hard_state()
        return hard_state is not None and (
            hard_state.base.index > 0 or bool(list(log.entries(2, 2)))
        )


def _rotate_archives(staging_dir: Path) -> Path:
    """Rename the directory to the next archive number, and delete archives above the limit."""
    numbers = sorted(
        int(path.name) for path in staging_dir.parent.iterdir() if path.name.isdecimal()
    )
    for number in numbers[::-1][MAX_ARCHIVED_DIRECTORIES - 1 :]:
        shutil.rmtree(staging_dir.with_name(str(number)))
    return staging_dir.rename(staging_dir.with_name(str(max(numbers, default=0) + 1)))


def _unwritable_error(directory: Path, error: OSError) -> FatalError:
    cause = f"{error.filename}: {error.strerror}" if error.filename else error.strerror
    message = (
        f"cannot archive the old data files in {directory}: {cause}; check the disk and the "
        "permissions"
    )
    return FatalError(ExitCode.DISK_UNWRITABLE, message)
