"""Measure the state machine's CPU time per put and get, and its restart time with many keys.

    python -m benchmarks.scenarios.apply [--puts 100000] [--keys 1000000]

Log entries with 64 puts of 256 bytes each are applied to a real state.db, which is committed and
checkpointed as in a node. Times are this thread's CPU time, to reduce the noise from other
processes. The restart runs in a separate process and covers what a node does before it can apply
entries or serve reads.
"""

import argparse
import cProfile
import pstats
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from dkv.kv.apply import Applier
from dkv.kv.response import unpack_response
from dkv.kv.state import State
from dkv.limits import ClusterLimits
from dkv.messages.entries import (
    NO_CHECKSUM,
    Entry,
    EntryKind,
    create_entry,
    pack_batch,
    pack_request,
    read_batch,
)
from dkv.protocol.ops import operation
from dkv.release import CURRENT_RELEASE
from dkv_actors.state_machine.commit_scheduler import STATE_COMMIT_OPERATIONS
from dkv_actors.state_machine.state_check import check_store
from dkv_actors.storage.state_db import SqliteStateStore
from tests.support.replica import SteppedRead

_LIMITS = ClusterLimits()
_VALUE = bytes(range(256))
_DISK_ID = 7
_PUTS_PER_ENTRY = 64
_PUTS_PER_REQUEST = 8
_WORKING_SET_KEYS = 10_000


class EntryFactory:
    """Creates consecutive log entries."""

    def __init__(self) -> None:
        self._index = 0
        self._checksum = NO_CHECKSUM
        self._sequence = 0

    def entry(self, requests: list[bytes]) -> Entry:
        self._index += 1
        payload = pack_batch("n1", 1, self._index, tuple(requests))
        entry = create_entry(
            self._checksum,
            index=self._index,
            term=1,
            kind=int(EntryKind.COMMANDS),
            cluster_time_ms=self._index,
            wall_ms=self._index,
            payload=payload,
        )
        self._checksum = entry.checksum
        return entry

    def open_session(self) -> Entry:
        return self.entry([pack_request("anna", 0, 0, 0, (("open_session",),))])

    def request(self, keys: list[bytes]) -> bytes:
        """Encode one request of a client that keeps 64 puts in flight."""
        first = self._sequence + 1
        self._sequence += len(keys)
        ops = tuple(("put", key, key + _VALUE[len(key) :]) for key in keys)
        return pack_request("anna", 1, first, max(1, first - _PUTS_PER_ENTRY), ops)

    def puts(self, keys: list[bytes]) -> Iterator[Entry]:
        for offset in range(0, len(keys), _PUTS_PER_ENTRY):
            offsets = range(offset, min(offset + _PUTS_PER_ENTRY, len(keys)), _PUTS_PER_REQUEST)
            yield self.entry([self.request(keys[n : n + _PUTS_PER_REQUEST]) for n in offsets])


def make_key(number: int) -> bytes:
    return b"key-%09d" % number


class TimedStateMachine:
    """A state machine on a real file that tracks the CPU time of applying and committing."""

    def __init__(self, directory: Path) -> None:
        self.store = SqliteStateStore(directory / "state.db", _DISK_ID)
        self.state = State(self.store, _LIMITS)
        self.state.set_feature_level(CURRENT_RELEASE.level)
        self.apply_s = 0.0
        self.commit_s = 0.0
        self._uncommitted = 0

    def apply(self, entry: Entry) -> None:
        start = time.thread_time()
        outcome = Applier(self.state).apply(entry)
        apply_end = time.thread_time()
        self._uncommitted += outcome.commands
        if self._uncommitted >= STATE_COMMIT_OPERATIONS:
            self._uncommitted = 0
            self.state.commit()
        self.apply_s += apply_end - start
        self.commit_s += time.thread_time() - apply_end

    def report(self, label: str, entries: list[Entry]) -> None:
        self.apply_s = 0.0
        self.commit_s = 0.0
        for entry in entries:
            self.apply(entry)
        puts = _PUTS_PER_ENTRY * len(entries)
        apply_us = self.apply_s / puts * 1e6
        commit_us = self.commit_s / puts * 1e6
        print(
            f"{label}: {apply_us + commit_us:.2f} us per put (including {commit_us:.2f} us to "
            "commit)"
        )


def measure_decoding(entries: list[Entry]) -> None:
    """Measure decoding alone, which does not depend on how the state is stored."""
    start = time.thread_time()
    for entry in entries:
        read_batch(entry.payload)
    elapsed_s = time.thread_time() - start
    print(f"batch decoding: {elapsed_s / len(entries) / _PUTS_PER_ENTRY * 1e6:.2f} us per put")


def measure_gets(state: State, keys: list[bytes]) -> None:
    requests = [(operation("get", key=key),) for key in keys]
    start = time.thread_time()
    for ops in requests:
        assert SteppedRead(state, ops).step() is not None
    elapsed_s = time.thread_time() - start
    print(f"get: {elapsed_s / len(keys) * 1e6:.2f} us")


def measure_list(state: State, fields: dict[str, Any]) -> None:
    read = SteppedRead(state, (operation("list", limit=10_000, **fields),))
    start = time.thread_time()
    steps = 0
    packed = None
    while packed is None:
        packed = read.step()
        steps += 1
    _items, count, _token = unpack_response(packed).results[0]
    elapsed_s = time.thread_time() - start
    print(
        f"list {fields}: {elapsed_s / count * 1e6:.2f} us per key, {elapsed_s / steps * 1e3:.2f} "
        "ms per step"
    )


def measure(puts: int, keys: int, directory: Path, *, profile: bool) -> None:
    factory = EntryFactory()
    machine = TimedStateMachine(directory)
    machine.apply(factory.open_session())
    # Multiplying by a prime visits the keys in a scattered order.
    working_set = [make_key(n * 7919 % _WORKING_SET_KEYS) for n in range(puts)]
    machine.report("new keys", list(factory.puts(working_set[:_WORKING_SET_KEYS])))
    entries = list(factory.puts(working_set))
    if profile:
        profiler = cProfile.Profile(time.thread_time)
        profiler.enable()
    machine.report("existing keys", entries)
    if profile:
        profiler.disable()
        pstats.Stats(profiler).sort_stats("tottime").print_stats(25)
    measure_decoding(entries)
    measure_gets(machine.state, working_set[:20_000])
    measure_list(machine.state, {})
    measure_list(machine.state, {"keys_only": True})
    machine.store.close()
    if keys:
        measure_restart(keys, directory / "many")


def measure_restart(keys: int, directory: Path) -> None:
    directory.mkdir()
    factory = EntryFactory()
    machine = TimedStateMachine(directory)
    machine.apply(factory.open_session())
    slices = [range(offset, min(offset + 10_000, keys)) for offset in range(0, keys, 10_000)]
    for numbers in slices:
        for entry in factory.puts([make_key(n * 7919 % keys) for n in numbers]):
            machine.apply(entry)
    puts = machine.apply_s + machine.commit_s
    print(f"{keys:,} new keys in scattered order: {puts / keys * 1e6:.2f} us per put")
    machine.state.commit()
    machine.store.close()
    size = sum(p.stat().st_size for p in directory.iterdir())
    live_bytes = keys * (len(_VALUE) + len(make_key(0)))
    print(f"state.db is {size / live_bytes:.2f} times the size of its keys and values")
    del machine
    subprocess.run(
        [sys.executable, "-m", "benchmarks.scenarios.apply", "--load-state", str(directory)],
        check=True,
    )


def resident_mib() -> float:
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return pages * 4096 / 2**20


def load_state(directory: Path) -> None:
    before = resident_mib()
    start = time.monotonic()
    cpu = time.thread_time()
    state = State(SqliteStateStore(directory / "state.db", _DISK_ID), _LIMITS)
    scan = check_store(state.store, state.keys)
    longest = 0.0
    steps = 0
    while True:
        step_start = time.thread_time()
        done = next(scan, True)
        longest = max(longest, time.thread_time() - step_start)
        steps += 1
        if done:
            break
    print(
        f"restart: {time.monotonic() - start:.2f} s, {time.thread_time() - cpu:.2f} s of CPU, "
        f"{steps} steps of {longest * 1e3:.1f} ms at most; "
        f"{before:.0f} MiB before, {resident_mib():.0f} MiB after"
    )


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--puts", type=int, default=100_000)
    parser.add_argument(
        "--keys",
        type=int,
        default=1_000_000,
        help="number of keys for the restart benchmark; 0 skips it",
    )
    parser.add_argument("--profile", action="store_true")
    parser.add_argument("--load-state", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.load_state:
        load_state(args.load_state)
        return
    with tempfile.TemporaryDirectory(prefix="dkv-bench-") as directory:
        measure(args.puts, args.keys, Path(directory), profile=args.profile)


if __name__ == "__main__":
    main()
