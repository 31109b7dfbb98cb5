"""Runs the real startup code on a crash image and checks that no acknowledged data is lost."""

from contextlib import ExitStack
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

from dkv._errors import FatalError
from dkv_actors.core.messages.address import Instant
from dkv_actors.core.messages.entries import Entry, entry_position
from dkv_actors.runtime.assembly import assemble
from dkv_actors.runtime.storage.data_dir import DataDirectory
from dkv_actors.runtime.storage.state_db import SqliteStateStore
from tests.support.storage_workload.history import History, live_data
from tests.support.storage_workload.marks import LogState
from tests.support.storage_workload.workload import WAL_BYTES, build_spec
from tests.support.stores import MemoryDiskSpace, SimDisk

_NOW = Instant(1_000_000, 0)


def check_recovery(directory: Path, history: History) -> str:
    """Describe what is wrong with the directory, or return "" if it recovers correctly."""
    with ExitStack() as files:
        try:
            return _RecoveredNode(directory, files).compare(history)
        except FatalError as error:
            return f"startup failed: {error}"


class _RecoveredNode:
    def __init__(self, directory: Path, files: ExitStack) -> None:
        data_directory = DataDirectory(directory)
        files.callback(data_directory.close)
        self.log_store = data_directory.log_store()
        # `orderly=False` skips the work of a clean shutdown.
        files.callback(self.log_store._db.close, orderly=False)
        self.watermark_store = data_directory.watermark_store()
        files.callback(self.watermark_store.close)
        self._directory = data_directory
        self._files = files
        disk_space = MemoryDiskSpace(SimDisk())
        # Create the node's actors from the workload's node configuration.
        self.actors = assemble(
            build_spec(directory),
            self.log_store,
            self.watermark_store,
            disk_space,
            self._stores(),
            Random(1),
        )
        self.log_store.preallocate_wal(WAL_BYTES)
        self._scan()

    def _stores(self) -> Any:
        # `staged` returns the store of a partially received snapshot.
        return SimpleNamespace(state_store=self._open_state_store, staged=self._directory.staged)

    def _open_state_store(self, disk_id: int) -> SqliteStateStore:
        self.state_store = self._directory.state_store(disk_id)
        self._files.callback(self.state_store.close, orderly=False)
        return self.state_store

    def _scan(self) -> None:
        """Run the state machine until it has finished its startup scan of state.db."""
        # A deadline of 0 means that the state machine has more work to do.
        while self.actors.state_machine.deadline == 0:
            self.actors.state_machine.handle([], _NOW)

    def compare(self, history: History) -> str:
        if history.acknowledged_state is None:
            return ""  # The node had not acknowledged anything, so it only has to start.
        return (
            self._compare_log(history)
            or self._compare_watermark(history)
            or self._compare_state(history)
        )

    def _compare_log(self, history: History) -> str:
        hard_state = self.log_store.hard_state()
        assert hard_state is not None
        entries: list[Entry] = list(self.log_store.entries(hard_state.base.index + 1, 2**62))
        last = entry_position(entries[-1]) if entries else hard_state.base
        actual = LogState(
            last.index, last.checksum, hard_state.term, hard_state.voted_for, hard_state.base.index
        )
        if actual in history.allowed_states:
            return ""
        return f"the log has {actual}, but one of {history.allowed_states} was acknowledged"

    def _compare_watermark(self, history: History) -> str:
        actual = self.watermark_store.read()
        previous = history.watermark
        assert actual is not None
        if actual.index < previous.index:
            return f"the watermark went back from {previous} to {actual}"
        if (actual.current_term, actual.voted_for) not in {
            (state.term, state.voted_for) for state in history.allowed_states
        }:
            return f"the watermark is {actual}, but {history.allowed_states} was acknowledged"
        return ""

    def _compare_state(self, history: History) -> str:
        meta = self.state_store.meta()
        if meta.applied_index < history.durable_index:
            return f"state.db ends at {meta.applied_index}, expected {history.durable_index}"
        if not meta.applied_index:
            return ""
        expected = history.metas.get(meta.applied_index)
        if expected is None:
            return f"state.db has {meta}, which was never applied"
        # Compaction may have made any amount of progress, so ignore `purged_id` and `id_sum`. The
        # startup scan has verified that sum, and the next check ensures that no deleted key has
        # reappeared. `disk_id` is random, but always 1 in the history.
        if expected != meta._replace(
            disk_id=1, id_sum=expected.id_sum, purged_id=expected.purged_id
        ):
            return f"state.db has {meta}, expected {expected}"
        if (
            live_data(self.actors.state_machine._runner.state)
            != history.live_data[meta.applied_index]
        ):
            return f"the keys or leases differ at index {meta.applied_index}"
        return ""
