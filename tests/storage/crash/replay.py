"""Replays a recording on a disk that can lose its power, and judges what is left."""

import shutil
from pathlib import Path
from random import Random

from tests.storage.crash.disk import Disk
from tests.storage.crash.history import History
from tests.storage.crash.inspection import verdict
from tests.storage.crash.marks import unpack
from tests.storage.crash.recording import Event


def take(event: Event, disk: Disk, history: History) -> None:
    if event.name == "marks":
        if event.kind == "W":
            history.take(unpack(event.content))
    elif not event.name.endswith("-shm"):
        disk.take(event)


def judge_image(directory: Path, disk: Disk, history: History, how: str, rng: Random) -> str:
    directory.mkdir()
    disk.leave(directory, how, rng)
    found = verdict(directory, history)
    shutil.rmtree(directory)
    return found
