"""No turn of the state machine lasts as long as a heartbeat, however large the state is.

All actors share a thread, so a long turn would delay heartbeats. Turns are measured in CPU time of
this thread. A busy machine can still stretch one, so work counts as too slow only if it is so in
each of three runs. With `-s` the longest turns are printed.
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
    NO_CERTIFICATE,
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


class Timed:
    """A state machine on real files. `turns_us` has the CPU time of each turn."""

    def __init__(self, directory: Path, turns_us: list[int], files: ExitStack) -> None:
        self._committed = Event()
        self._turns_us = turns_us
        data_directory = DataDirectory(directory, wake=self._committed.set)
        files.callback(data_directory.close)
        state = State(data_directory.state_store(7), ClusterLimits())
        self.machine = StateMachine(state, data_directory, "n1", 1, Counters())
        self.now_us = 1
        self.run()

    def turn(self, *letters: Any) -> list[Any]:
        began_ns = time.thread_time_ns()
        out = self.machine.handle(list(letters), Instant(self.now_us, 0))
        self._turns_us.append((time.thread_time_ns() - began_ns) // 1_000)
        return [msg for _to, msg in out]

    def run(self, *letters: Any) -> list[Any]:
        """Run turns until nothing is left to do. Returns all letters."""
        out = self.turn(*letters)
        commits = self.machine._commits
        while commits.in_flight_index or self.machine.deadline != NEVER_US:
            if self.machine.deadline and (commits.in_flight_index or not commits.has_capacity):
                self._committed.wait(0.01)
            self._committed.clear()
            self.now_us = max(self.now_us, self.machine.deadline % NEVER_US)
            out += self.turn(StateCommitted())
        return out

    def apply_entry(self, kind: EntryKind, payload: bytes, tick: int = 0) -> None:
        state = self.machine._runner.state
        self.run(
            Apply(
                (
                    create_entry(
                        state.checksum,
                        index=state.applied_index + 1,
                        term=1,
                        kind=kind,
                        cluster_time_ms=tick,
                        wall_ms=0,
                        payload=payload,
                    ),
                )
            )
        )

    def write(self, *ops: RawOp) -> None:
        self.apply_entry(
            EntryKind.COMMANDS, pack_batch("n1", 1, 1, (pack_request("", 0, 0, 0, ops),))
        )

    def read(self, name: str, **fields: Any) -> Any:
        out = self.run(
            Read(
                1,
                0,
                (
                    ClientRead(
                        b"client", NEVER_US, pack([operation(name, **fields)]), NO_CERTIFICATE
                    ),
                ),
            )
        )
        (found,) = [msg for msg in out if isinstance(msg, ReadResponse)]
        return unpack_op_responses(found.responses[0])[0].result

    def receive(self, sender: "Timed") -> None:
        out = self.run(InstallSnapshot(1, sender.machine._runner.state.applied_index))
        while asks := [msg for msg in out if isinstance(msg, ChunkRequest)]:
            sent = sender.run(ReadChunk("n2", b"", *astuple(asks[0])))
            out = self.run(*[x.chunk for x in sent if isinstance(x, ChunkRead)])


@pytest.fixture
def files() -> Iterator[ExitStack]:
    """It also gives the garbage collector the settings of a node."""
    with ExitStack() as stack:
        stack.callback(gc.set_threshold, *gc.get_threshold())
        stack.callback(gc.unfreeze)
        GcSettings().apply()
        stack.callback(gc.callbacks.pop)
        yield stack


@pytest.mark.timeout(900)
@pytest.mark.parametrize("keys", [50_000, pytest.param(1_000_000, marks=pytest.mark.long)])
def test_no_turn_lasts_a_heartbeat(keys: int, tmp_path: Path, files: ExitStack) -> None:
    slow = too_slow(keys, tmp_path / "first", files)
    for run in ("second", "third"):
        slow = slow and slow & too_slow(keys, tmp_path / run, files)
    assert not slow


def too_slow(keys: int, tmp_path: Path, files: ExitStack) -> set[str]:
    """Return the kinds of work that had a turn as long as a heartbeat, or took too long in all."""
    turns_us = list[int]()
    slow = set[str]()

    @contextmanager
    def doing(what: str, all_us_max: int = NEVER_US) -> Iterator[None]:
        turns_us.clear()
        yield
        print(f"{what}: {sum(turns_us) // MS} ms, the longest turn {max(turns_us) // MS} ms")
        if max(turns_us) >= Timing().heartbeat_us or sum(turns_us) >= all_us_max:
            slow.add(what)

    first, second = (Timed(tmp_path / name, turns_us, files) for name in ("n1", "n2"))
    with doing("puts"):
        first.apply_entry(EntryKind.BOOTSTRAPPED, pack_bootstrapped(CURRENT_RELEASE.level))
        for _ in range(keys // 1_000):
            first.write(*[("put", b"k" + os.urandom(12), bytes(32)) for _ in range(1_000)])
    with doing("a count", 100 * MS):
        assert first.read("list", count_only=True)[1] == keys
    with doing("a count at the first revision", 450 * MS):
        assert first.read("list", start=b"k", end=b"l", revision=1, count_only=True)[1] == 1
    with doing("a page with the total"):
        assert first.read("list", limit=10_000, total=True)[3] == keys
    with doing("a snapshot"):
        second.receive(first)
    with doing("the end of a lease"):
        first.write(("grant", 1, 2_000))
        first.write(*[("put", b"l%d" % n, b"", None, 1) for n in range(MAX_KEYS_PER_LEASE)])
        first.apply_entry(EntryKind.EXPIRE, b"", tick=2_000)
    with doing("one request that deletes 32,000 keys"):
        first.write(*[operation("delete_range", start=b"k", limit=1_000)] * 32)
    with doing("a snapshot that replaces a large state"):
        second.receive(first)
        assert second.read("list", count_only=True)[1] == keys - 32_000
    with doing("compaction"):
        first.write(operation("compact"))
    first.turn(Stop())
    second.turn(Stop())
    with doing("a restart"):
        (tmp_path / "n1" / "lock").unlink()
        again = Timed(tmp_path / "n1", turns_us, files)
        assert again.read("list", count_only=True)[1] == keys - 32_000
    again.turn(Stop())
    return slow
