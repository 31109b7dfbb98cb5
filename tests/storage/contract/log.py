"""The log's steps of the contract test: log.db and the watermark file against those in memory."""

import shutil
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

from dkv.ids import ClusterSeed
from dkv.limits import ClusterLimits
from dkv.messages.entries import (
    Entry,
    EntryKind,
    LogPosition,
    create_entry,
    entry_position,
    genesis,
)
from dkv.raft.configuration import pack_members
from dkv_actors.storage.interfaces import DIRECTORY_FORMAT, HardState, Watermark
from dkv_actors.storage.log_db import CHECKPOINT_PAGES, SqliteLogStore
from dkv_actors.storage.watermark import FileWatermarkStore
from tests.storage.contract.steps import Step, outcome, same
from tests.support.stores import MemoryLogStore, MemoryWatermarkStore, SimDisk

FIRST = genesis(ClusterSeed(b"", "contract", ("n1",)), ClusterLimits())
HARD = HardState(DIRECTORY_FORMAT, "n1", 7, False, FIRST.payload, FIRST.checksum)
_ALL = 2**62
_SIZES = (0, 20, 20, 300, 300, 5_000)


def _commit(log_store: Any) -> None:
    """Commit without comparing the result: how long it took differs."""
    log_store.commit()


class LogPair:
    weights = {
        "append": 24,
        "truncate": 8,
        "cut": 6,
        "vote": 10,
        "sync": 20,
        "watermark": 12,
        "rows": 8,
        "half_a_read": 4,
        "tidy": 4,
        "kill": 4,
        "close": 1,
    }

    def __init__(
        self,
        place: Path,
        memory: type[MemoryLogStore] = MemoryLogStore,
        real: type[SqliteLogStore] = SqliteLogStore,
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
        self.memory, self.real = memory(self._disk), real(self._directory / "log.db")
        self.watermark_stores = (
            MemoryWatermarkStore(self._disk),
            FileWatermarkStore(self._directory / "watermark"),
        )

    def end(self) -> None:
        self.real._db.close(orderly=False)
        self.watermark_stores[1].close()

    def play(self, step: Step) -> None:
        dice = Random(step.number)
        if self._disk.hard_state is None and step.name not in (
            "kill",
            "close",
            "tidy",
            "watermark",
        ):
            self.both("create", lambda log_store: log_store.create(HARD, (FIRST,)))
        else:
            getattr(self, f"_{step.name}")(dice)
        self._observe()

    def both(self, what: str, call: Callable[[Any], Any]) -> Any:
        found = outcome(lambda: call(self.memory))
        same(what, found, outcome(lambda: call(self.real)))
        return found

    def _observe(self) -> None:
        hard = self.both("hard state", lambda log_store: log_store.hard_state())
        if hard is not None:
            self.both("rows", lambda log_store: list(log_store.entries(0, _ALL)))
        same("watermark", *(store.read() for store in self.watermark_stores))

    # -- the present content -----------------------------------------------------------------------
    @property
    def hard_state(self) -> HardState:
        assert self._disk.hard_state is not None
        return self._disk.hard_state

    @property
    def entries(self) -> list[Entry]:
        return list(self.memory.entries(0, _ALL))

    def _more(self, dice: Random, last: LogPosition) -> list[Entry]:
        found: list[Entry] = []
        for _ in range(dice.choice((0, 1, 1, 2, 4))):
            kind = dice.choice(list(EntryKind))
            payload = dice.randbytes(dice.choice(_SIZES))
            if kind == EntryKind.INITIAL_CONFIG:
                payload = pack_members([("n1", 7)])
            found.append(
                create_entry(
                    last.checksum,
                    index=last.index + 1,
                    term=dice.randint(0, 2**40),
                    kind=kind,
                    cluster_time_ms=dice.randint(0, 2**50),
                    wall_ms=6,
                    payload=payload,
                )
            )
            last = entry_position(found[-1])
        return found

    # -- steps -------------------------------------------------------------------------------------
    def _append(self, dice: Random) -> None:
        held = self.entries
        more = self._more(dice, entry_position(held[-1]) if held else self.hard_state.base)
        self.both("append", lambda log_store: log_store.replace(0, more))

    def _truncate(self, dice: Random) -> None:
        held = self.entries
        if held:
            place = dice.randrange(max(0, len(held) - 6), len(held))
            before = entry_position(held[place - 1]) if place else self.hard_state.base
            more = self._more(dice, before)
            self.both("truncate", lambda log_store: log_store.replace(held[place].index, more))

    def _cut(self, dice: Random) -> None:
        held = self.entries
        if held:
            last = dice.choice(held[:6])
            hard = self.hard_state._replace(
                base=entry_position(last), base_cluster_time_ms=last.cluster_time_ms
            )

            def cut(log_store: Any) -> None:
                log_store.trim(last.index)
                log_store.set_hard_state(hard)

            self.both("cut", cut)

    def _vote(self, dice: Random) -> None:
        hard = self.hard_state._replace(
            term=dice.randint(0, 2**60), voted_for=dice.choice((0, 7, 2**62))
        )
        self.both("vote", lambda log_store: log_store.set_hard_state(hard))

    def _sync(self, _dice: Random) -> None:
        self.both("sync", _commit)

    def _watermark(self, dice: Random) -> None:
        entry = dice.randint(0, 2**60), dice.randint(0, 9), dice.randbytes(8)
        acknowledged = tuple(
            (dice.randint(1, 2**63 - 1), place) for place in range(dice.randint(0, 9))
        )
        seen = Watermark(*entry, dice.randint(0, 9), 7, acknowledged)
        for watermark_store in self.watermark_stores:
            watermark_store.write(seen)

    def _rows(self, dice: Random) -> None:
        first = dice.randint(-1, 30)
        last = dice.randint(-1, 30)
        self.both(f"rows {first} to {last}", lambda log_store: list(log_store.entries(first, last)))

    def _half_a_read(self, dice: Random) -> None:
        """Stop reading in the middle, as the log does when it has enough."""
        first = dice.randint(0, 30)

        def read(log_store: Any) -> Any:
            rows = log_store.entries(first, _ALL)
            return next(rows, None), next(rows, None)

        self.both(f"two rows from {first}", read)

    def _tidy(self, dice: Random) -> None:
        """Tidy up between transactions, as the log does. The real store is told that it is due."""
        idle = dice.random() < 0.5
        self.both("sync", _commit)
        self.real._dirty_pages += dice.choice((0, CHECKPOINT_PAGES + 1))
        self.both("tidy", lambda log_store: log_store.maybe_checkpoint(idle=idle))

    def _kill(self, _dice: Random) -> None:
        """Leave the files as a killed process does, with their WAL."""
        self._lives += 1
        directory = self._place / str(self._lives)
        shutil.copytree(self._directory, directory)
        self.end()
        shutil.rmtree(self._directory)
        self._directory = directory
        self._disk.lose_unsynced()
        self._open()

    def _close(self, _dice: Random) -> None:
        self.both("close", lambda log_store: log_store.close())
        for watermark_store in self.watermark_stores:
            watermark_store.close()
        self._disk.lose_unsynced()
        self._open()
