"""Marks a data directory from the start of a restore until its log exists.

A node never bootstraps from a marked directory, so a failed restore cannot become an empty cluster.
The mark also shows that a state without a log may be deleted. Callers must hold the directory's
lock.
"""

from contextlib import closing
from pathlib import Path

from dkv._errors import ExitCode, FatalError
from dkv._host.files import exists, list_matching, sync_directory
from dkv_actors.runtime.storage.data_dir import check_no_node_files, list_node_files
from dkv_actors.runtime.storage.errors import storage_errors
from dkv_actors.runtime.storage.log_db import SqliteLogStore
from dkv_actors.runtime.storage.watermark import FileWatermarkStore

_MARKER_FILE = "unfinished"


def create(directory: Path) -> None:
    """Mark the directory, and delete the files of a failed restore or of a node without data.

    Raises:
        Misconfigured: The directory may contain data. It is left as it was.
    """
    if has_data(directory):
        check_no_node_files(directory)
    (directory / _MARKER_FILE).touch(mode=0o600)
    sync_directory(directory)
    discard_files(directory)


def remove(directory: Path) -> None:
    """Remove the mark, if there is one."""
    (directory / _MARKER_FILE).unlink(missing_ok=True)
    sync_directory(directory)


def clean_up(directory: Path) -> bool:
    """Delete what an interrupted restore has written, and return whether the mark remains."""
    if not exists(directory / _MARKER_FILE):
        return False
    if has_data(directory):  # The restore did complete, or the old files were put back.
        remove(directory)
        return False
    discard_files(directory)
    return True


def discard_files(directory: Path) -> None:
    """Delete a node's files, but not the mark."""
    # The log goes last, because a watermark without a log looks like lost data.
    for path in sorted(list_node_files(directory), key=lambda path: path.stem == "log"):
        path.unlink(missing_ok=True)


def has_data(directory: Path) -> bool:
    """Return whether the directory may hold more than a genesis entry or a failed restore.

    Raises:
        FatalError: A fault of the environment keeps the files from being read.
    """
    is_marked = exists(directory / _MARKER_FILE)
    if not exists(directory / "log.db"):
        return exists(directory / "watermark") if is_marked else bool(list_node_files(directory))
    try:
        with storage_errors(directory), closing(SqliteLogStore(directory / "log.db")) as log:
            hard_state = log.hard_state()
            if hard_state and (hard_state.base.index or list(log.entries(2, 2))):
                return True
        if is_marked:
            return False
        # The log has no data, but it may have lost it.
        with closing(FileWatermarkStore(directory / "watermark")) as watermark_store:
            watermark = watermark_store.read()
    except FatalError as error:
        if error.exit_code is ExitCode.DISK_UNWRITABLE:
            raise
        return True
    if watermark and watermark.index > 1:
        return True
    return not (hard_state and watermark) and any(list_matching(directory, "state*.db*"))
