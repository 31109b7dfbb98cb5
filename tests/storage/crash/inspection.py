"""Starts a node on what a power cut has left, and checks that everything it promised is there.

It uses the real start-up code.
"""

from contextlib import ExitStack
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

from dkv.errors import FatalError
from dkv.messages.address import Instant
from dkv.messages.entries import Entry, entry_position
from dkv_actors.assembly import assemble
from dkv_actors.storage.data_dir import DataDirectory
from dkv_actors.storage.state_db import SqliteStateStore
from tests.storage.crash.history import History, alive
from tests.storage.crash.marks import Promise
from tests.storage.crash.workload import WAL_BYTES, plan_of
from tests.support.stores import MemoryDiskSpace, SimDisk

_NOW = Instant(1_000_000, 0)


def verdict(directory: Path, history: History) -> str:
    """Return what is wrong with the directory, or an empty text."""
    with ExitStack() as files:
        try:
            return _Found(directory, files).compare(history)
        except FatalError as fault:
            return f"it does not start: {fault}"


class _Found:
    def __init__(self, directory: Path, files: ExitStack) -> None:
        data_directory = DataDirectory(directory)
        files.callback(data_directory.close)
        self.log_store = data_directory.log_store()
        files.callback(self.log_store._db.close, orderly=False)
        self.watermark_store = data_directory.watermark_store()
        files.callback(self.watermark_store.close)
        self._directory = data_directory
        self._files = files
        margin = MemoryDiskSpace(SimDisk())
        self.actors = assemble(
            plan_of(directory),
            self.log_store,
            self.watermark_store,
            margin,
            self._stores(),
            Random(1),
        )
        self.log_store.preallocate_wal(WAL_BYTES)
        self._scan()

    def _stores(self) -> Any:
        return SimpleNamespace(state_store=self._open_table, staged=self._directory.staged)

    def _open_table(self, disk: int) -> SqliteStateStore:
        self.table = self._directory.state_store(disk)
        self._files.callback(self.table.close, orderly=False)
        return self.table

    def _scan(self) -> None:
        """Let the state machine read all its rows, as it does before anything else."""
        while self.actors.machine.deadline == 0:
            self.actors.machine.handle([], _NOW)

    def compare(self, history: History) -> str:
        if history.promised is None:
            return ""  # nothing had left this node, so it only has to start
        return (
            self._compare_log(history)
            or self._compare_watermark_store(history)
            or self._compare(history)
        )

    def _compare_log(self, history: History) -> str:
        hard = self.log_store.hard_state()
        assert hard is not None
        entries: list[Entry] = list(self.log_store.entries(hard.base.index + 1, 2**62))
        last = entry_position(entries[-1]) if entries else hard.base
        found = Promise(last.index, last.checksum, hard.term, hard.voted_for, hard.base.index)
        if found in history.possible:
            return ""
        return f"the log has {found}, and one of {history.possible} was promised"

    def _compare_watermark_store(self, history: History) -> str:
        found = self.watermark_store.read()
        before = history.watermark
        assert found is not None
        if found.index < before.index:
            return f"the watermark is {found}, and it had been {before}"
        if (found.current_term, found.voted_for) not in {
            (p.term, p.vote) for p in history.possible
        }:
            return f"the watermark is {found}, and one of {history.possible} was promised"
        return ""

    def _compare(self, history: History) -> str:
        meta = self.table.meta()
        if meta.applied_index < history.kept:
            return f"state.db ends at {meta.applied_index}, and {history.kept} was reported durable"
        expected = history.metas.get(meta.applied_index)
        if not meta.applied_index or expected is None:
            return (
                "" if not meta.applied_index else f"state.db says {meta}, which was never applied"
            )
        # Nobody promises how many old versions have been deleted. The startup check has compared
        # `held` with what is there, and no deleted key may have returned.
        if expected != meta._replace(
            disk_id=1, id_sum=expected.id_sum, purged_id=expected.purged_id
        ):
            return f"state.db says {meta}, and at this entry it should say {expected}"
        if alive(self.actors.machine._runner.state) != history.alive[meta.applied_index]:
            return f"at {meta.applied_index} other keys or leases exist than should"
        return ""
