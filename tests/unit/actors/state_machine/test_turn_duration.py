"""Tests that the state machine never blocks for a heartbeat interval, however large its state.

A node's actors (its components, such as Raft and the state machine) share a thread, so a long turn
(one call of `handle`) would delay Raft's heartbeats.
Turns are measured in thread CPU time. A busy host can still inflate that time, so a phase of the
workload fails only if it is too slow in all of three runs. Run pytest with `-s` to see the times.

The BOOTSTRAPPED entry sets a new cluster's feature level, the counterpart of etcd's cluster
version. Cluster time is the replicated clock in log entries, by which leases and sessions expire.
"""

import gc
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from threading import Event
from typing import Any

import pytest
from msgspec.structs import astuple

from dkv.counters import Counters
from dkv.kv.state import State
from dkv.limits import MAX_KEYS_PER_LEASE, MS, NEVER_US, ClusterLimits, Timing
from dkv.messages.address import Instant
from dkv.messages.entries import (
    TRUSTED_CALLER,
    EntryKind,
    create_entry,
    pack_batch,
    pack_bootstrapped,
    pack_request,
)
from dkv.messages.messages import (
    Apply,
    ChunkRead,
    ChunkRequest,
    ClientRead,
    InstallSnapshot,
    Read,
    ReadChunk,
    ReadResponse,
    StateCommitted,
    Stop,
)
from dkv.packing import pack
from dkv.protocol.ops import operation
from dkv.protocol.schema import RawOp
from dkv.release import CURRENT_RELEASE
from dkv_actors.process.gc_settings import GcSettings
from dkv_actors.state_machine.state_machine import StateMachine
from dkv_actors.storage.data_dir import DataDirectory
from tests.support.replica import unpack_op_responses


class TimedStateMachine:
    """A state machine on real files, which appends the CPU time of each turn to `turns_us`."""

    def __init__(self, directory: Path, turns_us: list[int], cleanup: ExitStack) -> None:
        self._committed = Event()
        self._turns_us = turns_us
        data_directory = DataDirectory(directory, wake=self._committed.set)
        cleanup.callback(data_directory.close)
        state = State(data_directory.state_store(7), ClusterLimits())
        self.machine = StateMachine(state, data_directory, "n1", 1, Counters())
        self.now_us = 1
        self.run()

    def run_turn(self, *messages: Any) -> list[Any]:
        start_ns = time.thread_time_ns()
        outbox = self.machine.handle(list(messages), Instant(self.now_us, 0))
        self._turns_us.append((time.thread_time_ns() - start_ns) // 1_000)
        return [msg for _destination, msg in outbox]

    def run(self, *messages: Any) -> list[Any]:
        """Run turns until the actor is idle, and return all messages that it has sent."""
        outbox = self.run_turn(*messages)
        commits = self.machine._commits
        # Commits to disk run in the background. `deadline` is when the actor wants its next turn: 0
        # for immediately, and `NEVER_US` if it is idle.
        while commits.in_flight_index or self.machine.deadline != NEVER_US:
            if self.machine.deadline and (commits.in_flight_index or not commits.has_capacity):
                self._committed.wait(0.01)
            self._committed.clear()
            if self.machine.deadline != NEVER_US:
                self.now_us = max(self.now_us, self.machine.deadline)
            outbox += self.run_turn(StateCommitted())
        return outbox

    def apply_entry(self, kind: EntryKind, payload: bytes, cluster_time_ms: int = 0) -> None:
        state = self.machine._runner.state
        entry = create_entry(
            state.checksum,
            index=state.applied_index + 1,
            term=1,
            kind=kind,
            cluster_time_ms=cluster_time_ms,
            wall_ms=0,
            payload=payload,
        )
        self.run(Apply((entry,)))

    def write(self, *ops: RawOp) -> None:
        self.apply_entry(
            EntryKind.COMMANDS, pack_batch("n1", 1, 1, (pack_request("", 0, 0, 0, ops),))
        )

    def read(self, name: str, **fields: Any) -> Any:
        read = ClientRead(b"client", NEVER_US, pack([operation(name, **fields)]), TRUSTED_CALLER)
        outbox = self.run(Read(1, 0, (read,)))
        (read_response,) = [msg for msg in outbox if isinstance(msg, ReadResponse)]
        return unpack_op_responses(read_response.responses[0])[0].result

    def count_keys(self, **fields: Any) -> int:
        _items, count, *_ = self.read("list", count_only=True, **fields)
        return int(count)

    def receive_snapshot(self, sender: "TimedStateMachine") -> None:
        outbox = self.run(InstallSnapshot(1, sender.machine._runner.state.applied_index))
        while requests := [msg for msg in outbox if isinstance(msg, ChunkRequest)]:
            responses = sender.run(ReadChunk("n2", b"", *astuple(requests[0])))
            outbox = self.run(*[msg.chunk for msg in responses if isinstance(msg, ChunkRead)])


@pytest.fixture
def cleanup() -> Iterator[ExitStack]:
    """Apply a node's garbage collector settings, and yield a stack for cleanup callbacks."""
    with ExitStack() as stack:
        stack.callback(gc.set_threshold, *gc.get_threshold())
        stack.callback(gc.unfreeze)
        GcSettings().apply()
        stack.callback(gc.callbacks.pop)
        yield stack


@pytest.mark.timeout(900)
@pytest.mark.parametrize("key_count", [50_000, pytest.param(1_000_000, marks=pytest.mark.long)])
def test_every_turn_is_shorter_than_heartbeat_interval(
    key_count: int, tmp_path: Path, cleanup: ExitStack
) -> None:
    slow_phases = find_slow_phases(key_count, tmp_path / "first", cleanup)
    for run in ("second", "third"):
        if slow_phases:
            slow_phases &= find_slow_phases(key_count, tmp_path / run, cleanup)
    assert not slow_phases


def find_slow_phases(key_count: int, tmp_path: Path, cleanup: ExitStack) -> set[str]:
    """Run the workload, and return the phases in which one turn or the total took too long."""
    turns_us = list[int]()
    slow_phases = set[str]()

    @contextmanager
    def measure(phase: str, max_total_us: int = NEVER_US) -> Iterator[None]:
        turns_us.clear()
        yield
        print(f"{phase}: total {sum(turns_us) // MS} ms, longest turn {max(turns_us) // MS} ms")
        if max(turns_us) >= Timing().heartbeat_us or sum(turns_us) >= max_total_us:
            slow_phases.add(phase)

    leader = TimedStateMachine(tmp_path / "n1", turns_us, cleanup)
    follower = TimedStateMachine(tmp_path / "n2", turns_us, cleanup)
    with measure("puts"):
        leader.apply_entry(EntryKind.BOOTSTRAPPED, pack_bootstrapped(CURRENT_RELEASE.level))
        for _ in range(key_count // 1_000):
            leader.write(*[("put", b"k" + os.urandom(12), bytes(32)) for _ in range(1_000)])
    with measure("a count", 100 * MS):
        assert leader.count_keys() == key_count
    with measure("a count at the first revision", 450 * MS):
        assert leader.count_keys(start=b"k", end=b"l", revision=1) == 1
    with measure("a list with the total count"):
        _items, _count, _token, total, *_ = leader.read("list", limit=10_000, total=True)
        assert total == key_count
    with measure("a snapshot"):
        follower.receive_snapshot(leader)
    with measure("lease expiry"):
        leader.write(("grant", 1, 2_000))
        keys = [b"l%d" % number for number in range(MAX_KEYS_PER_LEASE)]
        leader.write(*[operation("put", key=key, value=b"", lease=1) for key in keys])
        leader.apply_entry(EntryKind.EXPIRE, b"", cluster_time_ms=2_000)
    with measure("one request that deletes 32,000 keys"):
        leader.write(*[operation("delete_range", start=b"k", limit=1_000)] * 32)
    with measure("a snapshot that replaces a large state"):
        follower.receive_snapshot(leader)
        assert follower.count_keys() == key_count - 32_000
    with measure("compaction"):
        leader.write(operation("compact"))
    leader.run_turn(Stop())
    follower.run_turn(Stop())
    with measure("a restart"):
        # The stopped instance holds its directory lock until the test's cleanup.
        (tmp_path / "n1" / "lock").unlink()
        restarted_leader = TimedStateMachine(tmp_path / "n1", turns_us, cleanup)
        assert restarted_leader.count_keys() == key_count - 32_000
    restarted_leader.run_turn(Stop())
    return slow_phases
