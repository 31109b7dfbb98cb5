"""Creates data directories with real stores and actors, and records what these had promised.

stopped   an orderly stop: no WAL is left
quiet     killed after a pause: the watermark knows everything
hasty     killed during work: the watermark lacks the last acknowledgements
"""

import tempfile
from pathlib import Path
from typing import NamedTuple

import msgpack

from dkv.limits import MS
from dkv.messages.messages import Apply, Persist, Stop
from dkv_actors.log.log import MAINTENANCE_INTERVAL_US
from tests.storage.crash.history import History
from tests.storage.crash.marks import Applying, unpack
from tests.storage.crash.workload import Life

KINDS = ("stopped", "quiet", "hasty")
FILES = ("log.db", "log.db-wal", "state.db", "state.db-wal", "watermark")
_TURNS = 14  # before the older image, and again after it

Files = dict[str, bytes]


class Origin(NamedTuple):
    name: str
    files: Files
    older: Files  # the same directory half way
    history: History
    handed: int  # the last entry that the state machine received: it was committed


def make(place: Path, seed: int, kind: str) -> Origin:
    with tempfile.TemporaryDirectory(dir=place) as found:
        directory = Path(found)
        life = Life(directory, seed, 1)
        life.begin()
        life.machine_turn()
        for _ in range(_TURNS):
            life.turn()
        older = read(directory)
        for _ in range(_TURNS):
            life.turn()
        if kind != "hasty":
            _settle(life)
        if kind == "stopped":
            life.machine_turn(Stop())
            life.log.handle([Stop()], life.instant())
        files = read(directory)
        history, handed = _history(directory / "marks")
        life.abandon()
    return Origin(f"{kind} {seed}", files, older, history, handed)


def _settle(life: Life) -> None:
    """Commit and apply everything, and pause until the watermark is written."""
    entries = tuple(e for e in life.tail if e.index > life.handed)
    life.commit = life.handed = life.last.index
    if entries:
        life.mark(Applying(entries))
        life.machine_turn(Apply(entries))
    life.number += 1
    life.log_turn(Persist(life.number, 0, (), life.term, life.vote, life.commit, ()))
    life.now_us += 2 * MAINTENANCE_INTERVAL_US + 100 * MS
    life.log_turn()


def _history(marks: Path) -> tuple[History, int]:
    history = History()
    handed = 0
    feed = msgpack.Unpacker(use_list=False)
    feed.feed(marks.read_bytes())
    for packed in feed:
        mark = unpack(msgpack.packb(packed))
        history.take(mark)
        if isinstance(mark, Applying):
            handed = mark.entries[-1].index
    return history, handed


def read(directory: Path) -> Files:
    return {name: (directory / name).read_bytes() for name in FILES if (directory / name).exists()}


def write(directory: Path, files: Files) -> None:
    for name, content in files.items():
        (directory / name).write_bytes(content)
