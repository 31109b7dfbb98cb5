"""Contract test steps that compare log.db and the watermark file with their in-memory fakes."""

import shutil
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

from dkv._ids import ClusterSeed
from dkv_actors.core.log_store import DIRECTORY_FORMAT, HardState, Watermark
from dkv_actors.core.messages.entries import (
    Entry,
    EntryKind,
    LogPosition,
    create_entry,
    entry_position,
    genesis,
)
from dkv_actors.core.messages.messages import DiskAck
from dkv_actors.core.raft.configuration import pack_members
from dkv_actors.runtime.storage.log_db import CHECKPOINT_PAGES, SqliteLogStore
from dkv_actors.runtime.storage.watermark import FileWatermarkStore
from tests.storage.contract.steps import Step, assert_same, capture_result
from tests.support.stores import MemoryLogStore, MemoryWatermarkStore, SimDisk

GENESIS = genesis(ClusterSeed(b"", "contract", ("n1",)))
# Throughout this file, 7 is the disk id.
HARD_STATE = HardState(DIRECTORY_FORMAT, "n1", 7, False, GENESIS.payload, GENESIS.checksum)
_MAX_INDEX = 2**62
_PAYLOAD_SIZES = (0, 20, 20, 300, 300, 5_000)


def _commit(log_store: Any) -> None:
    """Commit and discard the result, a duration that differs between the stores."""
    log_store.commit()


class LogPair:
    """A `steps.StorePair` of log stores. Each step NAME is implemented by the method `_NAME`."""

    # The relative frequency of each step.
    weights = {
        "append": 24,
        "truncate": 8,
        "trim": 6,
        "vote": 10,
        "sync": 20,
        "watermark": 12,
        "read": 8,
        "partial_read": 4,
        "checkpoint": 4,
        "kill": 4,
        "close": 1,
    }

    def __init__(
        self,
        scratch: Path,
        memory: type[MemoryLogStore] = MemoryLogStore,
        real: type[SqliteLogStore] = SqliteLogStore,
    ) -> None:
        self._scratch = scratch
        self._restarts = 0
        self._store_classes = memory, real
        self._disk = SimDisk()
        self._directory = scratch / "0"
        self._directory.mkdir()
        self._open()

    def _open(self) -> None:
        memory, real = self._store_classes
        self.memory = memory(self._disk)
        self.real = real(self._directory / "log.db")
        self.watermark_stores = (
            MemoryWatermarkStore(self._disk),
            FileWatermarkStore(self._directory / "watermark"),
        )

    def release(self) -> None:
        # Close the files without the steps of a clean shutdown.
        self.real._db.close(orderly=False)
        self.watermark_stores[1].close()

    def run_step(self, step: Step) -> None:
        rng = Random(step.seed)
        needs_log = step.name not in ("kill", "close", "checkpoint", "watermark")
        if needs_log and self._disk.hard_state is None:
            self.compare("create", lambda log_store: log_store.create(HARD_STATE, (GENESIS,)))
        else:
            getattr(self, f"_{step.name}")(rng)
        self._compare_contents()

    def compare(self, label: str, call: Callable[[Any], Any]) -> Any:
        result = capture_result(lambda: call(self.memory))
        assert_same(label, result, capture_result(lambda: call(self.real)))
        return result

    def _compare_contents(self) -> None:
        hard_state = self.compare("hard state", lambda log_store: log_store.hard_state())
        if hard_state is not None:
            self.compare("read", lambda log_store: list(log_store.entries(0, _MAX_INDEX)))
        assert_same("watermark", *(store.read() for store in self.watermark_stores))

    @property
    def hard_state(self) -> HardState:
        assert self._disk.hard_state is not None
        return self._disk.hard_state

    @property
    def entries(self) -> list[Entry]:
        return list(self.memory.entries(0, _MAX_INDEX))

    def _random_entries(self, rng: Random, last: LogPosition) -> list[Entry]:
        entries: list[Entry] = []
        for _ in range(rng.choice((0, 1, 1, 2, 4))):
            kind = rng.choice(list(EntryKind))
            payload = rng.randbytes(rng.choice(_PAYLOAD_SIZES))
            if kind == EntryKind.INITIAL_CONFIG:
                payload = pack_members([("n1", 7)])
            entries.append(
                create_entry(
                    last.checksum,
                    index=last.index + 1,
                    term=rng.randint(0, 2**40),
                    kind=kind,
                    cluster_time_ms=rng.randint(0, 2**50),  # The clock that expires leases.
                    timestamp_ms=6,
                    payload=payload,
                )
            )
            last = entry_position(entries[-1])
        return entries

    def _append(self, rng: Random) -> None:
        entries = self.entries
        new_entries = self._random_entries(
            rng, entry_position(entries[-1]) if entries else self.hard_state.base
        )
        # The first argument of `replace` is the index to truncate from, or 0 to only append.
        self.compare("append", lambda log_store: log_store.replace(0, new_entries))

    def _truncate(self, rng: Random) -> None:
        entries = self.entries
        if entries:
            offset = rng.randrange(max(0, len(entries) - 6), len(entries))
            before = entry_position(entries[offset - 1]) if offset else self.hard_state.base
            new_entries = self._random_entries(rng, before)
            self.compare(
                "truncate", lambda log_store: log_store.replace(entries[offset].index, new_entries)
            )

    def _trim(self, rng: Random) -> None:
        entries = self.entries
        if entries:
            last = rng.choice(entries[:6])
            hard_state = self.hard_state._replace(
                base=entry_position(last), base_cluster_time_ms=last.cluster_time_ms
            )

            def trim(log_store: Any) -> None:
                log_store.trim(last.index)
                log_store.set_hard_state(hard_state)

            self.compare("trim", trim)

    def _vote(self, rng: Random) -> None:
        hard_state = self.hard_state._replace(
            term=rng.randint(0, 2**60), voted_for=rng.choice((0, 7, 2**62))
        )
        self.compare("vote", lambda log_store: log_store.set_hard_state(hard_state))

    def _sync(self, _rng: Random) -> None:
        self.compare("sync", _commit)

    def _watermark(self, rng: Random) -> None:
        position = rng.randint(0, 2**60), rng.randint(0, 9), rng.randbytes(8)
        # The file also stores the index that each peer's disk has acknowledged.
        acknowledged = tuple(
            DiskAck(rng.randint(1, 2**63 - 1), index) for index in range(rng.randint(0, 9))
        )
        watermark = Watermark(*position, rng.randint(0, 9), 7, acknowledged)
        for watermark_store in self.watermark_stores:
            watermark_store.write(watermark)

    def _read(self, rng: Random) -> None:
        first = rng.randint(-1, 30)
        last = rng.randint(-1, 30)
        self.compare(
            f"rows {first} to {last}", lambda log_store: list(log_store.entries(first, last))
        )

    def _partial_read(self, rng: Random) -> None:
        """Abandon an iterator midway, as the log actor does when a batch is full."""
        first = rng.randint(0, 30)

        def read(log_store: Any) -> Any:
            rows = log_store.entries(first, _MAX_INDEX)
            return next(rows, None), next(rows, None)

        self.compare(f"two rows from {first}", read)

    def _checkpoint(self, rng: Random) -> None:
        """Offer a checkpoint between transactions, sometimes forcing one in the real store."""
        idle = rng.random() < 0.5
        self.compare("sync", _commit)
        self.real._dirty_pages += rng.choice((0, CHECKPOINT_PAGES + 1))
        self.compare("checkpoint", lambda log_store: log_store.maybe_checkpoint(idle=idle))

    def _kill(self, _rng: Random) -> None:
        """Reopen the files as a killed process would leave them, including the WAL."""
        self._restarts += 1
        directory = self._scratch / str(self._restarts)
        shutil.copytree(self._directory, directory)
        self.release()
        shutil.rmtree(self._directory)
        self._directory = directory
        self._disk.lose_unsynced()
        self._open()

    def _close(self, _rng: Random) -> None:
        self.compare("close", lambda log_store: log_store.close())
        for watermark_store in self.watermark_stores:
            watermark_store.close()
        self._disk.lose_unsynced()
        self._open()
