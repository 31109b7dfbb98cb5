"""A running state machine whose files are damaged reads correct data, or refuses.

SQLite's cache hides damage until a page is read again, so the cache is emptied each time. Missing
rows must be noticed, because a list, a sum by prefix or a backup that is too short is wrong. A
failure prints the number of its variant:

    DKV_SEED=71 pytest tests/storage/corruption
"""

import os
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from random import Random

import pytest

from dkv.errors import FatalError
from dkv.packing import pack
from dkv.protocol.ops import operation
from dkv_actors.storage.state_db import SqliteStateStore
from tests.storage.contract.steps import directory
from tests.storage.corruption.damage import DAMAGES, Draw
from tests.storage.corruption.opening import READS, Node
from tests.storage.corruption.origin import Files, Origin, make, write
from tests.support.sizes import IS_LONG

LIVES = 3
VARIANTS = 2_000 if IS_LONG else 120  # per life
NAMES = ("state.db", "state.db-wal")


class Running:
    """A node that has applied everything, and whose caches can be emptied."""

    def __init__(self, place: Path, origin: Origin, opened: ExitStack) -> None:
        self.directory = place
        self.origin = origin
        write(place, origin.files)
        self._node = Node(place, opened)
        self._node.serve(origin)
        self._node.sweep(origin)
        self._state = self._node.actors.machine._runner.state
        self._state.commit()
        self._state.store.poll_commit(wait=True)
        self.sound: Files = {name: (place / name).read_bytes() for name in NAMES}

    def read_all(self) -> None:
        """Read everything. Raises `Fault` if the node refuses, and `Wrong` if it should have."""
        self._node.table._read("PRAGMA shrink_memory")
        self._node.table._last_read = []
        self._node.compare_versions(self.origin)
        self._node.read(
            self.origin, self._state.applied_index, reads=(*READS, pack((operation("space"),)))
        )

    def put(self, files: Files) -> None:
        """Overwrite the same files, as a disk would."""
        for name, content in files.items():
            with (self.directory / name).open("r+b") as file:
                file.write(content)
                file.truncate()


def damaged(running: Running, dice: Random) -> tuple[str, Files]:
    draw = Draw(running.origin._replace(files=running.sound), dice)
    words = f"{draw.name}: {dice.choice(DAMAGES)(draw)}"
    return words, draw.keep()


@pytest.fixture(scope="module")
def place() -> Iterator[Path]:
    with directory() as found:
        yield found


@pytest.mark.parametrize("life", range(1, LIVES + 1))
@pytest.mark.scalable
def test_reads_from_damaged_files_are_correct_or_refused(place: Path, life: int) -> None:
    found: Counter[str] = Counter()
    one = os.environ.get("DKV_SEED")
    (place / str(life)).mkdir()
    with ExitStack() as opened:
        running = Running(place / str(life), make(place, life, "quiet"), opened)
        running.read_all()
        for number in [int(one)] if one else range(VARIANTS):
            words, files = damaged(running, Random(f"running {number}"))
            running.put(files)
            try:
                running.read_all()
                found["right"] += 1
            except (
                FatalError,
                SqliteStateStore.errors,
            ):  # the state machine makes a fault of these, too
                found["refused"] += 1
            except Exception as error:
                raise AssertionError(f"DKV_SEED={number}: {words}") from error
            finally:
                running.put(running.sound)
        running.read_all()  # no damage has remained
    if not one:  # the damage is real, but not always noticed
        assert min(found.values()) > VARIANTS // 20, found
