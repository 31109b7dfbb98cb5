"""Starts a node on a corrupt directory and checks that it serves correct data or refuses.

The node runs the real startup code and state machine.

Startup detects lost log entries by comparing the log with the watermark. It misses two cases: all
files, including the watermark, were rolled back to the same moment, or the lost entries were
appended after the watermark was last written. The node must then detect the loss from the leader's
first heartbeat, whose match index is beyond the end of the node's log.
"""

import shutil
from contextlib import ExitStack
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

from dkv._errors import FatalError, Misconfigured
from dkv._limits import NEVER_US
from dkv._packing import pack, unpack_fast
from dkv._protocol.ops import operation
from dkv_actors.core.kv.compaction import compact
from dkv_actors.core.kv.store import Store
from dkv_actors.core.kv.version import Version
from dkv_actors.core.messages.address import Instant, Local, Peer
from dkv_actors.core.messages.entries import Entry, entry_position
from dkv_actors.core.messages.messages import (
    Apply,
    ClientRead,
    DeclareDataLost,
    Heartbeat,
    Read,
    ReadResponse,
)
from dkv_actors.core.messages.payloads import TRUSTED_CALLER
from dkv_actors.core.raft import handlers
from dkv_actors.core.raft.core import Raft
from dkv_actors.core.raft.settings import RaftSettings
from dkv_actors.runtime.assembly import assemble
from dkv_actors.runtime.storage import start_checks
from dkv_actors.runtime.storage.data_dir import DataDirectory
from dkv_actors.runtime.storage.state_db import SqliteStateStore
from tests.storage.corruption.baseline import Baseline, Files, write_files
from tests.support.actors.replica import SteppedRead
from tests.support.storage_workload.history import live_data
from tests.support.storage_workload.marks import LogState
from tests.support.storage_workload.workload import build_spec
from tests.support.stores import MemoryDiskSpace, SimDisk

STARTED = "started"
REFUSED = "refused"
REFUSED_AFTER_HEARTBEAT = "refused after the leader's heartbeat"
_NOW = Instant(1_000_000, 0)
READS = (
    *(pack((operation("get", key=b"key/%d" % n),)) for n in range(41)),
    pack((operation("list"),)),
    pack((operation("list", start=b"key/1", end=b"key/2", keys_only=True),)),
    pack((operation("leases"),)),
    *(pack((operation("history", key=b"key/%d" % n),)) for n in range(3)),
)


class UndetectedCorruptionError(Exception):
    """The node served wrong data, or lost acknowledged data without noticing."""


def check_startup(scratch: Path, baseline: Baseline, files: Files) -> tuple[str, str]:
    """Start a node on `files`, and return the outcome and the node's error message, if any.

    Raises:
        UndetectedCorruptionError: The node's data differs from `baseline`, but it kept running.
    """
    directory = scratch / "corrupt"
    directory.mkdir()
    write_files(directory, files)
    try:
        with ExitStack() as open_files:
            watermark_intact = files.get("watermark") == baseline.files["watermark"]
            return _start_and_check(
                directory, baseline, open_files, watermark_intact=watermark_intact
            )
    finally:
        shutil.rmtree(directory)


def _start_and_check(
    directory: Path, baseline: Baseline, open_files: ExitStack, *, watermark_intact: bool
) -> tuple[str, str]:
    try:
        node = Node(directory, open_files)
        node.replay_and_check_reads(baseline)
        node.run_compaction(baseline)
    except (FatalError, Misconfigured) as error:
        return REFUSED, f"{error.exit_code.name}: {error}"
    loss = node.describe_log_loss(baseline)
    if loss:
        if watermark_intact:
            node.check_log_covers_watermark(baseline)
        return REFUSED_AFTER_HEARTBEAT, node.receive_heartbeat(baseline, loss)
    node.compare_state(baseline)
    return STARTED, ""


class Node:
    """A node's actors on real files, with checks against the baseline's in-memory model."""

    def __init__(self, directory: Path, open_files: ExitStack) -> None:
        data_directory = DataDirectory(directory)
        open_files.callback(data_directory.close)
        self.log_store = data_directory.log_store()
        open_files.callback(self.log_store._db.close, orderly=False)
        self.watermark_store = data_directory.watermark_store()
        open_files.callback(self.watermark_store.close)
        self._directory = data_directory
        self._open_files = open_files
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

    def _stores(self) -> Any:
        # `staged` returns the store of a partially received snapshot.
        return SimpleNamespace(state_store=self._open_state_store, staged=self._directory.staged)

    def _open_state_store(self, disk_id: int) -> SqliteStateStore:
        self.state_store = self._directory.state_store(disk_id)
        self._open_files.callback(self.state_store.close, orderly=False)
        return self.state_store

    def _entries(self) -> list[Entry]:
        return list(self.log_store.entries(0, 2**62))

    def replay_and_check_reads(self, baseline: Baseline) -> None:
        """Apply all committed entries of the log, and read everything."""
        applied = self.actors.state_machine._runner.state.applied_index
        entries = [e for e in self._entries() if applied < e.index <= baseline.dispatched_index]
        applied_index = entries[-1].index if entries else applied
        messages: list[Any] = [Apply(tuple(entries))] if entries else []
        self.check_reads(baseline, applied_index, *messages)

    def check_reads(
        self,
        baseline: Baseline,
        applied_index: int,
        *messages: Any,
        reads: tuple[bytes, ...] = READS,
    ) -> None:
        """Deliver `messages`, then compare the responses to `reads` with the model's responses."""
        batch = [
            *messages,
            Read(
                1,
                applied_index,
                tuple(ClientRead(b"", NEVER_US, read, TRUSTED_CALLER) for read in reads),
            ),
        ]
        # A deadline of 0 means that the state machine has more work to do.
        while batch or self.actors.state_machine.deadline == 0:
            outbox = self.actors.state_machine.handle(batch, _NOW)
            for _to, msg in outbox:
                if isinstance(msg, ReadResponse) and applied_index >= baseline.dispatched_index:
                    self._compare_responses(baseline, msg, reads)
            batch = []

    @staticmethod
    def _compare_responses(baseline: Baseline, msg: ReadResponse, reads: tuple[bytes, ...]) -> None:
        for position, response in zip(msg.indexes, msg.responses, strict=True):
            model_read = SteppedRead(
                baseline.history.model, unpack_fast(reads[position], use_list=False)
            )
            expected = next(x for x in iter(model_read.step, 0) if x is not None)
            if response != expected:
                raise UndetectedCorruptionError(
                    f"read {position}: {response!r:.300}, not {expected!r:.300}"
                )

    def run_compaction(self, baseline: Baseline) -> None:
        """Finish compaction in the node and the model, because their progress may differ."""
        for state in (self.actors.state_machine._runner.state, baseline.history.model):
            try:
                sum(compact(state))
            # The state machine converts errors in the same way.
            except state.store.errors as error:
                raise state.store.to_fatal_error(error) from error

    def compare_state(self, baseline: Baseline) -> None:
        state = self.actors.state_machine._runner.state
        model = baseline.history.model
        # The disk id is random, but the model always uses 1.
        if state.meta()._replace(disk_id=1) != model.meta():
            raise UndetectedCorruptionError(f"metadata is {state.meta()}, expected {model.meta()}")
        actual = _sessions(state)
        expected = _sessions(model)
        if actual != expected:
            raise UndetectedCorruptionError(
                f"sessions are {actual!r:.300}, expected {expected!r:.300}"
            )
        index = dict(model.key_index.items())
        if dict(state.key_index.items()) != index:
            raise UndetectedCorruptionError("the latest version of a key differs")
        if live_data(state) != live_data(model):
            raise UndetectedCorruptionError("the leases or their keys differ")
        if sorted([*state.keys.live.iter_from(b""), *state.keys.deleted.iter_from(b"")]) != sorted(
            index
        ):
            raise UndetectedCorruptionError("the sorted key sets differ from the key index")
        self.compare_versions(baseline)

    def compare_versions(self, baseline: Baseline) -> None:
        """Compare all versions of all keys, not only what clients can read now."""
        if _versions(self.state_store) != _versions(baseline.history.model.store):
            raise UndetectedCorruptionError("versions are missing or differ")

    def describe_log_loss(self, baseline: Baseline) -> str:
        """Describe how the log differs from its acknowledged state, or return ""."""
        acknowledged_state = baseline.history.acknowledged_state
        assert acknowledged_state is not None
        hard_state = self.log_store.hard_state()
        entries = self._entries()
        assert hard_state is not None
        last = entry_position(entries[-1]) if entries else hard_state.base
        actual = LogState(
            last.index, last.checksum, hard_state.term, hard_state.voted_for, hard_state.base.index
        )
        return "" if actual == acknowledged_state else f"{actual}, expected {acknowledged_state}"

    def check_log_covers_watermark(self, baseline: Baseline) -> None:
        """Check that startup did not miss a loss that the watermark reveals."""
        watermark = baseline.history.watermark
        hard_state = self.log_store.hard_state()
        entries = self._entries()
        assert hard_state is not None
        last = entries[-1].index if entries else hard_state.base.index
        if last < watermark.index or hard_state.term < watermark.current_term:
            raise UndetectedCorruptionError(
                f"started at index {last}, term {hard_state.term}, behind {watermark}"
            )

    def receive_heartbeat(self, baseline: Baseline, loss: str) -> str:
        """Deliver the leader's next heartbeat and return the resulting fatal error as text."""
        acknowledged_state = baseline.history.acknowledged_state
        assert acknowledged_state is not None
        start = start_checks.verify(
            self.log_store, self.watermark_store, self.state_store.meta()
        ).start
        leader = Peer("n2", 7, 102)
        raft = Raft(start, 101, RaftSettings(), Random(1))
        raft.peers = {"n2": leader}
        raft.start()
        heartbeat = Heartbeat(
            acknowledged_state.term, 1, 0, match_index=acknowledged_state.index, min_match_index=0
        )
        handlers.receive(raft, leader, heartbeat)
        messages = [
            x for to, x in raft.outbox if to == Local.LOG and isinstance(x, DeclareDataLost)
        ]
        if not messages:
            raise UndetectedCorruptionError(f"the heartbeat did not reveal the loss: {loss}")
        try:
            self.actors.log.handle(messages, _NOW)
        except FatalError as error:
            return f"{error.exit_code.name}: {error}"
        raise UndetectedCorruptionError("the log actor kept running after DeclareDataLost")


def _versions(store: Store) -> list[Version]:
    versions: list[Version] = []
    while batch := store.scan(versions[-1].id if versions else -1):
        versions += batch
    return versions


def _sessions(state: Any) -> dict[int, bytes]:
    return {number: s.pack() for number, s in state.sessions._sessions.items()}
