"""Compare and back up the data directories that survive a loss of quorum.

These functions replay temporary copies, so the originals stay unmodified. They make the copies in
the directory `scratch`.

A directory that is corrupt, has diverged or needs a newer dkv stops a recovery, because it might
hold the newest data. The operator then selects another, and leaves out any that cannot be read.
"""

import shutil
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from dkv._errors import ExitCode, FatalError
from dkv._host.output_files import TEMP_SUFFIX, open_output
from dkv._host.users import as_caller
from dkv_actors.runtime.storage.inspection import copy_data_directory
from dkv_services.restore.quorum_loss import (
    Survivor,
    most_up_to_date,
    replay_directory,
    save,
)

# A directory with such a problem may be intact and hold the newest data, so it must not be skipped.
_CURABLE_EXIT_CODES = (ExitCode.LOCKED, ExitCode.WRONG_DIRECTORY, ExitCode.DISK_UNWRITABLE)

_SCRATCH_PREFIX = "dkv-recover-"


class Comparison(NamedTuple):
    """The result of `compare_directories`.

    Attributes:
        intact: A summary of each usable directory.
        unusable: The error for each other directory.
        best: The usable directory with the most up-to-date log, if any.
    """

    intact: dict[Path, Survivor]
    unusable: dict[Path, FatalError]
    best: Path | None


@contextmanager
def scratch_directory(new_directory: Path | None, survivors: Iterable[Path]) -> Iterator[Path]:
    """Yield a temporary directory for the copies, in the new data directory or else in TMPDIR.

    The data volume is made for this much data, and may be encrypted, whereas /tmp may be neither.
    What a killed recovery has left there is deleted first, unless it holds one of `survivors`.
    """
    needed = [survivor.resolve() for survivor in survivors]
    for leftover in new_directory.glob(f"{_SCRATCH_PREFIX}*{TEMP_SUFFIX}") if new_directory else ():
        if not any(path.is_relative_to(leftover.resolve()) for path in needed):
            shutil.rmtree(leftover)
    with TemporaryDirectory(TEMP_SUFFIX, _SCRATCH_PREFIX, new_directory) as directory:
        yield Path(directory)


def compare_directories(directories: Iterable[Path], scratch: Path) -> Comparison:
    """Replay the log of each directory, and find the most up-to-date one.

    Raises:
        FatalError: A directory is locked by a running node, or cannot be read or copied.
        Misconfigured: The paths are not all data directories of the same cluster.
    """
    intact: dict[Path, Survivor] = {}
    unusable: dict[Path, FatalError] = {}
    for directory in directories:
        try:
            with (
                copy_data_directory(directory, scratch) as copy,
                replay_directory(copy) as (survivor, _state),
            ):
                intact[directory] = survivor
        except FatalError as error:
            if error.exit_code in _CURABLE_EXIT_CODES:
                raise
            unusable[directory] = error
    best = list(intact)[most_up_to_date(list(intact.values()))] if intact else None
    return Comparison(intact, unusable, best)


def back_up_directory(directory: Path, file: Path, scratch: Path) -> Survivor:
    """Replay a directory's whole log, write the state to the backup `file`, and summarize it.

    Raises:
        FatalError: The directory is locked or corrupt.
        Misconfigured: The backup cannot be written.
    """
    with (
        copy_data_directory(directory, scratch) as copy,
        replay_directory(copy) as (survivor, state),
        as_caller(file),
        open_output(file) as stream,
    ):
        save(state, stream, time.time_ns() // 1_000_000, survivor.unconfirmed)
    return survivor
