"""Creates intact data directories, together with a record of what they must contain.

The directories are written by the real actors, which are shut down in one of three modes:

    stopped   A clean shutdown, which leaves no WAL.
    idle      Killed after a pause, so the watermark file is up to date with the log.
    busy      Killed under load, so the watermark file lags behind the log.
"""

import tempfile
from pathlib import Path
from typing import NamedTuple

from dkv._limits import MS
from dkv_actors.core.messages.messages import Apply, Persist, Stop
from dkv_actors.log.log import MAINTENANCE_INTERVAL_US
from tests.support.storage_workload.history import History
from tests.support.storage_workload.marks import ApplyStarted, read_marks
from tests.support.storage_workload.workload import Workload

SHUTDOWN_MODES = ("stopped", "idle", "busy")
FILES = ("log.db", "log.db-wal", "state.db", "state.db-wal", "watermark")
_TURNS = 14  # The workload runs this many turns both before and after `old_files` is copied.

Files = dict[str, bytes]


class Baseline(NamedTuple):
    """An intact data directory and its history.

    Attributes:
        name: A label for failure messages.
        files: The contents of each file, by name.
        old_files: The same directory halfway through the workload.
        history: What the node has acknowledged and applied.
        dispatched_index: The last committed entry that was sent to the state machine.
    """

    name: str
    files: Files
    old_files: Files
    history: History
    dispatched_index: int


def create_baseline(scratch: Path, seed: int, shutdown_mode: str) -> Baseline:
    with tempfile.TemporaryDirectory(dir=scratch) as path:
        directory = Path(path)
        workload = Workload(directory, seed, run_number=1)
        workload.acknowledge_recovered_log()
        workload.machine_turn()
        for _ in range(_TURNS):
            workload.turn()
        old_files = read_files(directory)
        for _ in range(_TURNS):
            workload.turn()
        if shutdown_mode != "busy":
            _quiesce(workload)
        if shutdown_mode == "stopped":
            workload.machine_turn(Stop())
            workload.log.handle([Stop()], workload.instant())
        files = read_files(directory)
        history, dispatched_index = _read_history(directory / "marks")
        # Close the files without a clean shutdown.
        workload.abandon()
    return Baseline(f"{shutdown_mode} {seed}", files, old_files, history, dispatched_index)


def _quiesce(workload: Workload) -> None:
    """Commit and apply everything, and pause until the watermark is written."""
    entries = tuple(e for e in workload.tail if e.index > workload.dispatched_index)
    workload.commit_index = workload.last.index
    workload.dispatched_index = workload.last.index
    if entries:
        workload.mark(ApplyStarted(entries))
        workload.machine_turn(Apply(entries))
    workload.persist_id += 1
    workload.log_turn(
        Persist(
            workload.persist_id, 0, (), workload.term, workload.voted_for, workload.commit_index, ()
        )
    )
    workload.now_us += 2 * MAINTENANCE_INTERVAL_US + 100 * MS
    workload.log_turn()


def _read_history(marks: Path) -> tuple[History, int]:
    history = History()
    dispatched_index = 0
    for mark in read_marks(marks):
        history.record(mark)
        if isinstance(mark, ApplyStarted):
            dispatched_index = mark.entries[-1].index
    return history, dispatched_index


def read_files(directory: Path) -> Files:
    return {name: (directory / name).read_bytes() for name in FILES if (directory / name).exists()}


def write_files(directory: Path, files: Files) -> None:
    for name, content in files.items():
        (directory / name).write_bytes(content)
