"""Tests that state.db is committed in the background, and that durability is reported correctly.

"Commit" here means a database commit, not a Raft commit. The state machine starts one after
`STATE_COMMIT_US` microseconds, `STATE_COMMIT_OPERATIONS` operations or `STATE_COMMIT_BYTES` bytes.
"""

from collections.abc import Callable, Iterable
from typing import Any

import pytest
from msgspec.structs import astuple

from dkv._errors import ExitCode, FatalError
from dkv._limits import MIB, NEVER_US, SECOND
from dkv._packing import pack
from dkv._protocol.schema import RawOp
from dkv_actors.core.counters import Counters
from dkv_actors.core.kv.apply import Applier
from dkv_actors.core.kv.response import unpack_response
from dkv_actors.core.kv.store import STATE_COMMIT_BYTES
from dkv_actors.core.messages.address import Instant
from dkv_actors.core.messages.entries import NO_CHECKSUM, Entry, EntryKind, create_entry
from dkv_actors.core.messages.messages import (
    AccessChanged,
    Apply,
    ChunkRequest,
    ClientRead,
    Durable,
    Installed,
    InstallSnapshot,
    LogLine,
    Read,
    ReadChunk,
    ReadResponse,
    StateCommitted,
    Stop,
    Stopped,
)
from dkv_actors.core.messages.payloads import TRUSTED_CALLER, pack_batch, pack_request
from dkv_actors.state_machine.commit_scheduler import STATE_COMMIT_OPERATIONS, STATE_COMMIT_US
from dkv_actors.state_machine.snapshot_sender import SnapshotSender
from dkv_actors.state_machine.state_machine import StateMachine
from tests.support.actors.replica import Replica
from tests.support.stores import MemoryStateStore, MemoryStores, SimDisk
from tests.support.stores.disk import STATE


class CommitHarness:
    """A state machine whose background commits finish only when the test lets them."""

    def __init__(self) -> None:
        self.disk = SimDisk()
        self.now_us = SECOND
        self.commit_callbacks: list[Callable[[], None]] = []
        replica = Replica(disk=self.disk)
        replica.state.store = MemoryStateStore(
            self.disk, 1, schedule_commit=self.commit_callbacks.append
        )
        self.state = replica.state
        stores = MemoryStores(self.disk, schedule_commit=self.commit_callbacks.append)
        self.machine = StateMachine(self.state, stores, "n1", 1, Counters())
        self.checksum = NO_CHECKSUM
        self.index = 0

    def build_puts(self, put_counts: Iterable[int]) -> tuple[Entry, ...]:
        """Return the next log entries, given the number of puts in each."""
        return tuple(
            self.build_request_entry(*[("put", b"k", b"v")] * count) for count in put_counts
        )

    def build_request_entry(self, *ops: RawOp) -> Entry:
        """Return the next log entry, which contains one request with these operations."""
        request = pack_request("", 0, 0, 0, ops)
        return self.build_entry(EntryKind.COMMANDS, pack_batch("n2", 1, 1, (request,)))

    def build_entry(self, kind: EntryKind, payload: bytes) -> Entry:
        self.index += 1
        entry = create_entry(
            self.checksum,
            index=self.index,
            term=1,
            kind=kind,
            cluster_time_ms=1,
            timestamp_ms=1,
            payload=payload,
        )
        self.checksum = entry.checksum
        return entry

    def run(self, *messages: Any, after_us: int = 0) -> list[Any]:
        """Advance the clock, deliver messages, and return the actor's output once it is idle."""
        self.now_us += after_us
        batch = list(messages)
        output: list[Any] = []
        for _ in range(50):
            outbox = self.machine.handle(batch, Instant(self.now_us, 0))
            output += [msg for _destination, msg in outbox]
            batch = []
            if self.machine.deadline > self.now_us:
                return output
        raise AssertionError("the state machine did not become idle")

    def finish_commit(self) -> list[int]:
        """Finish the commit in progress, and return the indexes that are reported as durable."""
        self.commit_callbacks[-1]()
        return durable_indexes(self.run(StateCommitted()))


def durable_indexes(messages: list[Any]) -> list[int]:
    return [msg.index for msg in messages if isinstance(msg, Durable)]


def test_commit_that_waits_for_space_is_logged() -> None:
    harness = CommitHarness()

    def reasons_logged(seconds: int) -> list[str]:
        messages = [msg for _ in range(seconds) for msg in harness.run(after_us=SECOND)]
        return [msg.reason for msg in messages if isinstance(msg, LogLine)]

    harness.disk.available_bytes = -1
    harness.run(Apply(harness.build_puts([1])))
    assert reasons_logged(3) == []
    assert reasons_logged(10) == ["disk_low"]
    harness.disk.available_bytes = MIB
    assert reasons_logged(3) == ["disk_ok"]


def test_entry_is_durable_only_after_its_commit_finishes() -> None:
    harness = CommitHarness()
    harness.run(Apply(harness.build_puts([1, 1])))
    assert not harness.commit_callbacks
    assert durable_indexes(harness.run(after_us=STATE_COMMIT_US)) == []
    assert (
        durable_indexes(harness.run(Apply(harness.build_puts([1, 1, 1])), after_us=STATE_COMMIT_US))
        == []
    )
    assert (harness.state.applied_index, len(harness.commit_callbacks)) == (5, 1)
    harness.run(after_us=STATE_COMMIT_US)
    # No timer is needed, because the actor is woken when the commit finishes.
    assert harness.machine.deadline == NEVER_US
    assert harness.finish_commit() == [2]
    assert durable_indexes(harness.run(after_us=STATE_COMMIT_US)) == []
    assert harness.finish_commit() == [5]


def test_slow_disk_delays_entries_but_not_reads() -> None:
    harness = CommitHarness()
    half_commit = STATE_COMMIT_OPERATIONS // 2
    harness.run(Apply(harness.build_puts([half_commit] * 10)))
    assert (harness.state.applied_index, len(harness.commit_callbacks)) == (4, 1)
    read = Read(1, 4, (ClientRead(b"", NEVER_US, pack([("get", b"k")]), TRUSTED_CALLER),))
    assert [type(msg) for msg in harness.run(read)] == [ReadResponse]
    assert harness.machine.deadline == NEVER_US
    assert harness.finish_commit() == [2]
    assert harness.state.applied_index == 6
    reported_indexes = []
    while harness.state.applied_index < 10 or harness.machine._commits.in_flight_index:
        reported_indexes += harness.finish_commit()
    assert reported_indexes == [4, 6, 8, 10]


def test_slow_disk_delays_small_entries_that_write_much_data() -> None:
    """Raft's flow control counts only the size of entries, so it would not delay these copies."""
    harness = CommitHarness()
    harness.run(Apply((harness.build_request_entry(("put", b"k", bytes(MIB))),)))
    copies = [harness.build_request_entry(("copy", b"k", b"%d" % number)) for number in range(100)]
    harness.run(Apply(tuple(copies)))
    assert harness.state.revision == 1 + 2 * STATE_COMMIT_BYTES // MIB


@pytest.mark.parametrize("is_committing", [False, True])
def test_graceful_stop_waits_until_everything_is_durable(is_committing: bool) -> None:
    harness = CommitHarness()
    harness.run(Apply(harness.build_puts([1])), after_us=0)
    if is_committing:
        harness.run(after_us=STATE_COMMIT_US)
        harness.run(Apply(harness.build_puts([1])))
    outbox = harness.run(Stop())
    assert durable_indexes(outbox) == ([1, 2] if is_committing else [1])
    assert isinstance(outbox[-1], Stopped)
    harness.disk.lose_unsynced()
    assert harness.disk.meta.applied_index == harness.index


def start_snapshot_commit() -> CommitHarness:
    """Return a state machine that is committing a snapshot of entries 1 to 3.

    Entry 1 is applied but not yet durable. Entries 2 to 4 have arrived during the commit.
    """
    harness = CommitHarness()
    source = Replica().state
    entries = harness.build_puts([1] * 4)
    for entry in entries[:3]:
        Applier(source).apply(entry)
    harness.run(Apply(entries[:1]))
    (request,) = [
        msg for msg in harness.run(InstallSnapshot(1, 3)) if isinstance(msg, ChunkRequest)
    ]
    sender = SnapshotSender(MIB)
    sender.handle_request(ReadChunk("n1", b"", *astuple(request)))
    read = sender.read_next_chunk(source, "n1")
    assert read is not None
    harness.run(read.chunk)
    harness.run(Apply(entries[1:]), after_us=STATE_COMMIT_US)
    return harness


def test_entries_wait_until_snapshot_is_committed() -> None:
    harness = start_snapshot_commit()
    assert (harness.state.applied_index, len(harness.commit_callbacks)) == (1, 1)
    harness.commit_callbacks[0]()
    outbox = harness.run(StateCommitted(), after_us=SECOND)
    assert {msg.index for msg in outbox if isinstance(msg, Installed)} == {3}
    harness.run(after_us=STATE_COMMIT_US)
    assert harness.finish_commit() == [4]


def test_stop_during_snapshot_commit_reports_only_durable_entries() -> None:
    harness = start_snapshot_commit()
    outbox = harness.run(Stop())
    harness.disk.lose_unsynced()
    assert isinstance(outbox[-1], Stopped)
    assert max(durable_indexes(outbox), default=0) == harness.disk.meta.applied_index


def test_failed_commit_is_fatal() -> None:
    harness = CommitHarness()
    harness.run(Apply(harness.build_puts([1])))
    harness.run(after_us=STATE_COMMIT_US)
    harness.disk.fail_sync(STATE)
    with pytest.raises(FatalError) as exc_info:
        harness.finish_commit()
    assert exc_info.value.exit_code is ExitCode.DISK_UNWRITABLE


def test_reads_and_commits_never_see_partially_applied_entry() -> None:
    harness = CommitHarness()
    read = Read(1, 0, (ClientRead(b"client", NEVER_US, pack((("get", b"k"),)), TRUSTED_CALLER),))
    outbox = harness.machine.handle(
        [Apply(harness.build_puts([5_000, 1])), read], Instant(SECOND, 0)
    )
    # The actor always announces its access rules at startup. The read has no response yet.
    assert [type(msg) for _destination, msg in outbox] == [AccessChanged]
    assert harness.state.applied_index == 0
    assert harness.machine.deadline == 0
    assert 1 < harness.state.revision < 5_001
    output = harness.run(after_us=STATE_COMMIT_US)
    (read_response,) = [msg for msg in output if isinstance(msg, ReadResponse)]
    assert unpack_response(read_response.responses[0]).revision == 5_001
    assert harness.finish_commit() == [1]


def test_stop_does_not_commit_partially_applied_entry() -> None:
    harness = CommitHarness()
    harness.machine.handle([Apply(harness.build_puts([5_000]))], Instant(SECOND, 0))
    assert durable_indexes(harness.run(Stop())) == []
    assert harness.state.store.meta().revision == 1
