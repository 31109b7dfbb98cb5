"""The state machine goes on while state.db is written, and reports what is durable, not more."""

from collections.abc import Callable, Iterable
from typing import Any

import pytest
from msgspec.structs import astuple

from dkv.counters import Counters
from dkv.errors import ExitCode, FatalError
from dkv.kv.apply import Applier
from dkv.kv.response import unpack_response
from dkv.kv.store import STATE_COMMIT_BYTES
from dkv.limits import MIB, NEVER_US, SECOND
from dkv.messages.address import Instant
from dkv.messages.entries import (
    NO_CERTIFICATE,
    NO_CHECKSUM,
    Entry,
    EntryKind,
    create_entry,
    pack_batch,
    pack_bootstrapped,
    pack_request,
)
from dkv.messages.messages import (
    Apply,
    ChunkRequest,
    ClientRead,
    Durable,
    Installed,
    InstallSnapshot,
    Read,
    ReadChunk,
    ReadResponse,
    StateCommitted,
    Stop,
    Stopped,
)
from dkv.packing import pack
from dkv.protocol.schema import RawOp
from dkv.release import FEATURE_LEVEL_3
from dkv_actors.state_machine.commit_scheduler import STATE_COMMIT_COMMANDS, STATE_COMMIT_US
from dkv_actors.state_machine.snapshot_sender import SnapshotSender
from dkv_actors.state_machine.state_machine import StateMachine
from tests.support.replica import Replica
from tests.support.stores import MemoryStateStore, MemoryStores, SimDisk
from tests.support.stores.disk import STATE


class Running:
    """A state machine whose commits end when the test says so."""

    def __init__(self) -> None:
        self.disk = SimDisk()
        self.now_us = SECOND
        self.ends: list[Callable[[], None]] = []
        replica = Replica(disk=self.disk)
        replica.state.store = MemoryStateStore(self.disk, 1, schedule_commit=self.ends.append)
        self.state = replica.state
        stores = MemoryStores(self.disk, schedule_commit=self.ends.append)
        self.machine = StateMachine(self.state, stores, "n1", 1, Counters())
        self.checksum = NO_CHECKSUM
        self.index = 0

    def entries(self, puts: Iterable[int]) -> tuple[Entry, ...]:
        """Return one entry for each number, with as many puts."""
        return tuple(self.entry(*[("put", b"k", b"v")] * count) for count in puts)

    def entry(self, *ops: RawOp) -> Entry:
        request = pack_request("", 0, 0, 0, ops)
        return self.entry_of(EntryKind.COMMANDS, pack_batch("n2", 1, 1, (request,)))

    def entry_of(self, kind: EntryKind, payload: bytes) -> Entry:
        self.index += 1
        entry = create_entry(
            self.checksum,
            index=self.index,
            term=1,
            kind=kind,
            cluster_time_ms=1,
            wall_ms=1,
            payload=payload,
        )
        self.checksum = entry.checksum
        return entry

    def turn(self, *letters: Any, after_us: int = 0) -> list[Any]:
        """Run a turn and those that follow from it. Returns all letters."""
        self.now_us += after_us
        batch = [*letters]
        found = list[Any]()
        for _ in range(50):
            out = [x for _to, x in self.machine.handle(batch, Instant(self.now_us, 0))]
            found += out
            batch = []
            if self.machine.deadline > self.now_us:
                return found
        raise AssertionError("it is never idle")

    def end_commit(self) -> list[int]:
        """End the commit that goes on. Returns what is reported as durable."""
        self.ends[-1]()
        return durable(self.turn(StateCommitted()))


def durable(letters: list[Any]) -> list[int]:
    return [x.index for x in letters if isinstance(x, Durable)]


def test_an_entry_is_durable_when_the_commit_that_has_it_has_ended() -> None:
    running = Running()
    running.turn(Apply(running.entries([1, 1])))
    assert not running.ends
    assert durable(running.turn(after_us=STATE_COMMIT_US)) == []
    assert durable(running.turn(Apply(running.entries([1, 1, 1])), after_us=STATE_COMMIT_US)) == []
    assert (running.state.applied_index, len(running.ends)) == (5, 1)
    running.turn(after_us=STATE_COMMIT_US)
    assert running.machine.deadline == NEVER_US  # the end of the commit brings the next turn
    assert running.end_commit() == [2]
    assert durable(running.turn(after_us=STATE_COMMIT_US)) == []
    assert running.end_commit() == [5]


def test_entries_wait_for_a_slow_disk_and_reads_do_not() -> None:
    running = Running()
    half = STATE_COMMIT_COMMANDS // 2
    running.turn(Apply(running.entries([half] * 10)))
    assert (running.state.applied_index, len(running.ends)) == (4, 1)
    read = Read(1, 4, (ClientRead(b"", NEVER_US, pack([("get", b"k")]), NO_CERTIFICATE),))
    assert [type(x) for x in running.turn(read)] == [ReadResponse]
    assert running.machine.deadline == NEVER_US
    assert running.end_commit() == [2]
    assert running.state.applied_index == 6
    reported = []
    while running.state.applied_index < 10 or running.machine._commits.in_flight_index:
        reported += running.end_commit()
    assert reported == [4, 6, 8, 10]


def test_small_entries_that_write_much_wait_for_a_slow_disk() -> None:
    """The window of consensus counts the bytes of entries, so it would let all of these pass."""
    running = Running()
    Applier(running.state).apply(
        running.entry_of(EntryKind.BOOTSTRAPPED, pack_bootstrapped(FEATURE_LEVEL_3))
    )
    running.turn(Apply((running.entry(("put", b"k", bytes(MIB))),)))
    copies = [running.entry(("copy", b"k", b"%d" % number)) for number in range(100)]
    running.turn(Apply(tuple(copies)))
    assert running.state.revision == 2 * STATE_COMMIT_BYTES // MIB


@pytest.mark.parametrize("begun", [False, True])
def test_an_orderly_stop_waits_until_everything_is_durable(begun: bool) -> None:
    running = Running()
    running.turn(Apply(running.entries([1])), after_us=0)
    if begun:
        running.turn(after_us=STATE_COMMIT_US)
        running.turn(Apply(running.entries([1])))
    out = running.turn(Stop())
    assert durable(out) == ([1, 2] if begun else [1])
    assert isinstance(out[-1], Stopped)
    running.disk.lose_unsynced()
    assert running.disk.meta.applied_index == running.index


def installing() -> Running:
    """Entry 1 is applied but not committed, a snapshot of entry 3 is being committed, and entries
    2 to 4 have come meanwhile."""
    running = Running()
    source = Replica().state
    entries = running.entries([1] * 4)
    for entry in entries[:3]:
        Applier(source).apply(entry)
    running.turn(Apply(entries[:1]))
    (ask,) = [x for x in running.turn(InstallSnapshot(1, 3)) if isinstance(x, ChunkRequest)]
    read = SnapshotSender(MIB).read_chunk(source, ReadChunk("n1", b"", *astuple(ask)), 0)
    assert read is not None
    running.turn(read.chunk)
    running.turn(Apply(entries[1:]), after_us=STATE_COMMIT_US)
    return running


def test_entries_wait_while_a_snapshot_is_committed_and_then_go_on() -> None:
    running = installing()
    assert (running.state.applied_index, len(running.ends)) == (1, 1)
    running.ends[0]()
    out = running.turn(StateCommitted(), after_us=SECOND)
    assert {x.index for x in out if isinstance(x, Installed)} == {3}
    running.turn(after_us=STATE_COMMIT_US)
    assert running.end_commit() == [4]


def test_a_stop_while_a_snapshot_is_committed_reports_nothing_that_a_restart_lacks() -> None:
    running = installing()
    out = running.turn(Stop())
    running.disk.lose_unsynced()
    assert isinstance(out[-1], Stopped)
    assert max(durable(out), default=0) == running.disk.meta.applied_index


def test_a_failed_commit_ends_the_node_at_the_next_turn() -> None:
    running = Running()
    running.turn(Apply(running.entries([1])))
    running.turn(after_us=STATE_COMMIT_US)
    running.disk.fail_sync(STATE)
    with pytest.raises(FatalError) as caught:
        running.end_commit()
    assert caught.value.exit_code is ExitCode.DISK_UNWRITABLE


def test_a_long_entry_takes_several_turns_and_no_read_or_commit_sees_a_part_of_it() -> None:
    running = Running()
    read = Read(1, 0, (ClientRead(b"client", NEVER_US, pack((("get", b"k"),)), NO_CERTIFICATE),))
    out = running.machine.handle([Apply(running.entries([5_000, 1])), read], Instant(SECOND, 0))
    assert (out[1:], running.state.applied_index, running.machine.deadline) == (
        [],
        0,
        0,
    )  # AccessChanged
    assert 0 < running.state.revision < 5_000
    (found,) = [x for x in running.turn(after_us=STATE_COMMIT_US) if isinstance(x, ReadResponse)]
    assert unpack_response(found.responses[0]).revision == 5_000
    assert running.end_commit() == [1]


def test_a_stop_in_the_middle_of_an_entry_commits_none_of_it() -> None:
    running = Running()
    running.machine.handle([Apply(running.entries([5_000]))], Instant(SECOND, 0))
    assert durable(running.turn(Stop())) == []
    assert running.state.store.meta().revision == 0
