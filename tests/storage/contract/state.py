"""The state's steps of the contract test: state.db against the store in memory."""

import shutil
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

from dkv.kv.store import Meta
from dkv.kv.version import Version, id_at
from dkv.limits import MAX_SUB_REVISIONS
from dkv_actors.storage.state_db import SqliteStateStore
from dkv_actors.storage.state_writer import STATE_CHECKPOINT_PAGES
from tests.storage.contract.steps import Step, outcome, same
from tests.support.stores import MemoryStateStore, SimDisk

DISK = 7
KEYS = (b"", b"\0", b"a", b"a\0", b"a\0b", b"ab", b"b", b"long" * 60, b"\x7f", b"\x80", b"\xff\xff")
_SIZES = (0, 0, 10, 10, 500, 500, 2_000, 6_000, 9_000)


def _scanned(read: Callable[[int], list[Any]]) -> list[Any]:
    """Read everything, slice by slice."""
    found: list[Any] = []
    while slice_ := read(found[-1].id if found else -1):
        found += slice_
    return found


def _spanned(table: Any, after: int, through: int) -> list[Version]:
    found: list[Version] = []
    while slice_ := table.scan(found[-1].id if found else after, through=through):
        found += slice_
    return found


def _dropped(table: Any, ids: list[int]) -> int:
    """Delete ids and return the sum of the deleted ones. A store may delete several at once."""
    gone = 0
    while ids:
        count, found = table.drop(ids)
        ids = ids[count:]
        gone = gone + found
    return gone


class StatePair:
    weights = {
        "add": 40,
        "again": 10,
        "commit": 14,
        "version": 12,
        "span": 6,
        "drop": 8,
        "merge": 10,
        "settle": 8,
        "tidy": 3,
        "kill": 4,
        "close": 1,
        "diverge": 1,
    }

    def __init__(
        self,
        place: Path,
        memory: type[MemoryStateStore] = MemoryStateStore,
        real: type[SqliteStateStore] = SqliteStateStore,
    ) -> None:
        self._place = place
        self._lives = 0
        self._kinds = memory, real
        self._disk = SimDisk()
        self._directory = place / "0"
        self._directory.mkdir()
        self._open()

    def _open(self) -> None:
        memory, real = self._kinds
        self.memory, self.real = memory(self._disk, DISK), real(self._directory / "state.db", DISK)
        self.both("load", lambda table: _scanned(table.load))

    def end(self) -> None:
        self.real.close(orderly=False)

    def play(self, step: Step) -> None:
        self._dice = Random(step.number)
        getattr(self, f"_{step.name}")(self._dice)
        self._observe()

    def both(self, what: str, call: Callable[[Any], Any]) -> Any:
        found = outcome(lambda: call(self.memory))
        same(what, found, outcome(lambda: call(self.real)))
        return found

    def _observe(self) -> None:
        self.both("meta", lambda table: table.meta())
        if self.real.poll_commit():  # otherwise later steps see a commit that goes on
            self.both("sessions", lambda table: list(table.records()))
        self.both("scan", lambda table: _scanned(table.scan))

    # -- steps -------------------------------------------------------------------------------------
    def _last(self) -> tuple[int, int]:
        return divmod(max(self._disk.all_versions, default=0), MAX_SUB_REVISIONS)

    def _add(self, dice: Random) -> None:
        revision, _sub = self._last()
        self._put(dice, revision + dice.choice((1, 1, 3)), 0)

    def _again(self, dice: Random) -> None:
        """Add another version at the same revision."""
        revision, sub = self._last()
        if revision and sub + 1 < MAX_SUB_REVISIONS:
            self._put(dice, revision, sub + 1)

    def _put(self, dice: Random, revision: int, sub: int) -> None:
        value = dice.choice((None, *(dice.randbytes(n) for n in _SIZES)))
        author = dice.choice(("", "anna", "жа", "n" * 90))
        numbers = [dice.choice((0, 1, dice.randint(0, 2**60))) for _ in range(5)]
        created, count, lease, tick, wall = numbers
        key = dice.choice(KEYS)
        before = [
            version_id for version_id, (v, _check) in self._disk.versions.items() if v.key == key
        ]
        previous = max(before, default=0)
        version_id = id_at(revision, sub)
        version = Version(
            version_id, key, value, created, count, lease, author, tick, wall, previous
        )
        self.both("add", lambda table: table.add(version))

    def _settle(self, _dice: Random) -> None:
        """Wait for the commit, if one goes on. Otherwise it ends in the middle of later steps."""
        self.both("settle", lambda table: table.poll_commit(wait=True))

    def _commit(self, dice: Random) -> None:
        numbers = [dice.randint(1, 6) for _ in range(dice.randint(0, 3))]
        changed = [(number, dice.randbytes(dice.choice((0, 9, 200)))) for number in numbers]
        ended = [dice.randint(1, 6) for _ in range(dice.choice((0, 0, 1, 2)))]
        meta = self._meta(dice)
        self.both("commit", lambda table: table.commit(meta, changed, ended))

    def _meta(self, dice: Random) -> Meta:
        sums = [dice.getrandbits(64) for _ in range(2)]
        applied, term, revision = (dice.randint(0, 2**40) for _ in range(3))
        return Meta(DISK, applied, term, dice.randbytes(8), revision, 0, *sums, dice.randint(0, 9))

    def _version(self, dice: Random) -> None:
        """Read neighbours, too: they share a chunk, and one may be missing in between."""
        version_id = dice.choice((0, 1, *self._disk.versions))
        for near in (
            version_id,
            version_id + 1,
            version_id + MAX_SUB_REVISIONS,
            version_id - MAX_SUB_REVISIONS,
        ):
            self.both(f"version {near}", lambda table: table.version(near))  # noqa: B023

    def _span(self, dice: Random) -> None:
        """Read between any two places, in a chunk or in versions that are not written yet."""
        ids = (0, 2**62, *self._disk.versions)
        after, through = (dice.choice(ids) + dice.choice((-1, 0, 1)) for _ in range(2))
        self.both(f"span {after} {through}", lambda table: _spanned(table, after, through))

    def _drop(self, dice: Random) -> None:
        """Delete some existing ids in rising order, and some missing ones."""
        held = sorted(self._disk.versions)
        share = dice.choice((0.1, 0.5, 1.0))
        ids = [version_id for version_id in held if dice.random() < share]
        ids = sorted(
            {*ids, *(version_id + dice.choice((0, 1, MAX_SUB_REVISIONS)) for version_id in ids)}
        )
        self.both(f"drop {ids}", lambda table: _dropped(table, ids))

    def _merge(self, _dice: Random) -> None:
        """Merge thin chunks, also those that the commit which goes on is writing."""
        self.both("merge", lambda table: table.merge())

    def _tidy(self, dice: Random) -> None:
        """Let the real store run a checkpoint after its next commit."""
        self.real._writer.dirty_pages += STATE_CHECKPOINT_PAGES
        self._commit(dice)

    def _kill(self, _dice: Random) -> None:
        """Leave the files as a killed process does, with their WAL."""
        self._settle(_dice)
        self._lives += 1
        directory = self._place / str(self._lives)
        shutil.copytree(self._directory, directory)
        self.end()
        shutil.rmtree(self._directory)
        self._directory = directory
        self._disk.lose_unsynced()
        self._open()

    def _close(self, _dice: Random) -> None:
        self.both("close", lambda table: table.close())
        self._disk.lose_unsynced()
        self._open()

    def _diverge(self, dice: Random) -> None:
        """Mark the state as diverged. The node then stops; an orderly stop would make no
        difference."""
        meta = self._meta(dice)._replace(diverged=True)
        self.both("diverge", lambda table: table.mark_diverged(meta))
        self._kill(dice)
