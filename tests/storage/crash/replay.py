"""Replays a trace on the disk model and checks recovery from simulated power cuts."""

import shutil
from pathlib import Path
from random import Random

from tests.storage.crash.checker import check_recovery
from tests.storage.crash.disk import Disk
from tests.storage.crash.recording import Event, EventKind
from tests.support.storage_workload.history import History
from tests.support.storage_workload.marks import unpack


def replay_event(event: Event, disk: Disk, history: History) -> None:
    """Pass a workload's progress mark to `history`, or a file operation to `disk`."""
    if event.name == "marks":
        if event.kind == EventKind.WRITE:
            history.record(unpack(event.content))
    elif not event.name.endswith("-shm"):
        disk.apply(event)


def check_crash_image(
    directory: Path, disk: Disk, history: History, crash_mode: str, rng: Random
) -> str:
    """Simulate a power cut and start a node. Describe any problem, or return ""."""
    directory.mkdir()
    disk.write_crash_image(directory, crash_mode, rng)
    problem = check_recovery(directory, history)
    shutil.rmtree(directory)
    return problem
