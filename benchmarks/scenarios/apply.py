"""CPU time of the state machine per put and get, and of a restart with many keys.

    python -m benchmarks.scenarios.apply [--puts 100000] [--keys 1000000]

Entries of 64 puts of 256 bytes in one session are applied to a State with a real state.db, which is
committed and checkpointed as in a node. Times are CPU time of this thread, so that other work on
the machine matters less. The restart runs in a process of its own, and covers what a node does
before it applies or reads anything.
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
from dkv_actors.state_machine.commit_scheduler import STATE_COMMIT_COMMANDS
from dkv_actors.state_machine.state_check import check_store
from dkv_actors.storage.state_db import SqliteStateStore
from tests.support.replica import SteppedRead

_LIMITS = ClusterLimits()
_VALUE = bytes(range(256))
_BATCH = 64  # puts in an entry
_REQUEST = 8  # of them in one client's message
_KNOWN_KEYS = 10_000


class Feed:
    """Creates entries, each following the one before."""

    def __init__(self) -> None:
        self._index = 0
        self._check = NO_CHECKSUM
        self._sequence = 0

    def entry(self, requests: list[bytes]) -> Entry:
        self._index += 1
        payload = pack_batch("n1", 1, self._index, tuple(requests))
        found = create_entry(
            self._check,
            index=self._index,
            term=1,
            kind=int(EntryKind.COMMANDS),
            cluster_time_ms=self._index,
            wall_ms=self._index,
            payload=payload,
        )
        self._check = found.checksum
        return found

    def opening(self) -> Entry:
        return self.entry([pack_request("anna", 0, 0, 0, (("open_session",),))])

    def request(self, keys: list[bytes]) -> bytes:
        """Return the puts of one message. The client has 64 unanswered puts at a time."""
        first = self._sequence + 1
        self._sequence += len(keys)
        ops = tuple(("put", key, key + _VALUE[len(key) :]) for key in keys)
        return pack_request("anna", 1, first, max(1, first - _BATCH), ops)

    def puts(self, keys: list[bytes]) -> Iterator[Entry]:
        for at in range(0, len(keys), _BATCH):
            ends = range(at, min(at + _BATCH, len(keys)), _REQUEST)
            yield self.entry([self.request(keys[n : n + _REQUEST]) for n in ends])


def key_of(number: int) -> bytes:
    return b"key-%09d" % number


class Run:
    """A state on a file, and the CPU time that it has used."""

    def __init__(self, directory: Path) -> None:
        self.table = SqliteStateStore(directory / "state.db", 7)
        self.state = State(self.table, _LIMITS)
        Applier(self.state)._set_level(CURRENT_RELEASE.level)
        self.apply_s = self.commit_s = 0.0
        self._since = 0

    def take(self, entry: Entry) -> None:
        began = time.thread_time()
        outcome = Applier(self.state).apply(entry)
        applied = time.thread_time()
        self._since += outcome.commands
        if self._since >= STATE_COMMIT_COMMANDS:
            self._since = 0
            self.state.commit()
        self.apply_s += applied - began
        self.commit_s += time.thread_time() - applied

    def report(self, what: str, entries: list[Entry]) -> None:
        self.apply_s = self.commit_s = 0.0
        for entry in entries:
            self.take(entry)
        puts = _BATCH * len(entries)
        apply_us = self.apply_s / puts * 1e6
        commit_us = self.commit_s / puts * 1e6
        print(f"{what}: {apply_us + commit_us:.2f} us per put ({commit_us:.2f} of it commits)")


def stages(entries: list[Entry]) -> None:
    """Measure the steps before the state is involved. They do not depend on how it is stored."""
    began = time.thread_time()
    for entry in entries:
        read_batch(entry.payload)
    spent = time.thread_time() - began
    print(f"of it: {spent / len(entries) / _BATCH * 1e6:.2f} us to unpack the batch")


def gets(state: State, keys: list[bytes]) -> None:
    asked = [(operation("get", key=key),) for key in keys]
    began = time.thread_time()
    for ops in asked:
        assert SteppedRead(state, ops).step() is not None
    spent = time.thread_time() - began
    print(f"a get: {spent / len(keys) * 1e6:.2f} us")


def lists(state: State, fields: dict[str, Any]) -> None:
    reading = SteppedRead(state, (operation("list", limit=10_000, **fields),))
    began = time.thread_time()
    turns = 0
    packed = None
    while packed is None:
        packed = reading.step()
        turns += 1
    _items, count, _token = unpack_response(packed).results[0]
    spent = time.thread_time() - began
    print(
        f"a list {fields}: {spent / count * 1e6:.2f} us per key, "
        f"{spent / turns * 1e3:.2f} ms per turn"
    )


def measure(puts: int, keys: int, directory: Path, *, profile: bool) -> None:
    feed = Feed()
    run = Run(directory)
    run.take(feed.opening())
    known = [key_of(n * 7919 % _KNOWN_KEYS) for n in range(puts)]
    run.report("new keys", list(feed.puts(known[:_KNOWN_KEYS])))
    entries = list(feed.puts(known))
    if profile:
        profiler = cProfile.Profile(time.thread_time)
        profiler.enable()
    run.report("known keys", entries)
    if profile:
        profiler.disable()
        pstats.Stats(profiler).sort_stats("tottime").print_stats(25)
    stages(entries)
    gets(run.state, known[:20_000])
    lists(run.state, {})
    lists(run.state, {"keys_only": True})
    run.table.close()
    if keys:
        restart(keys, directory / "many")


def restart(keys: int, directory: Path) -> None:
    directory.mkdir()
    feed = Feed()
    run = Run(directory)
    run.take(feed.opening())
    slices = [range(at, min(at + 10_000, keys)) for at in range(0, keys, 10_000)]
    for numbers in slices:
        for entry in feed.puts([key_of(n * 7919 % keys) for n in numbers]):
            run.take(entry)
    puts = run.apply_s + run.commit_s
    print(f"{keys:,} new keys in any order: {puts / keys * 1e6:.2f} us per put")
    run.state.commit()
    run.table.close()
    size = sum(p.stat().st_size for p in directory.iterdir())
    live = keys * (len(_VALUE) + len(key_of(0)))
    print(f"state.db: {size / live:.2f} times keys and values")
    del run
    subprocess.run(
        [sys.executable, "-m", "benchmarks.scenarios.apply", "--opened", str(directory)], check=True
    )


def resident_mib() -> float:
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return pages * 4096 / 2**20


def opened(directory: Path) -> None:
    before = resident_mib()
    began = time.monotonic()
    cpu = time.thread_time()
    state = State(SqliteStateStore(directory / "state.db", 7), _LIMITS)
    scan = check_store(state.store, state.keys)
    longest = 0.0
    turns = 0
    while True:
        turn = time.thread_time()
        done = next(scan, True)
        longest = max(longest, time.thread_time() - turn)
        turns = turns + 1
        if done:
            break
    print(
        f"restart: {time.monotonic() - began:.2f} s, {time.thread_time() - cpu:.2f} s of CPU, "
        f"{turns} turns of {longest * 1e3:.1f} ms at most; "
        f"{before:.0f} MiB before, {resident_mib():.0f} MiB after"
    )


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--puts", type=int, default=100_000)
    parser.add_argument(
        "--keys", type=int, default=1_000_000, help="for the restart; 0: no restart"
    )
    parser.add_argument("--profile", action="store_true")
    parser.add_argument("--opened", type=Path, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.opened:
        opened(given.opened)
        return
    with tempfile.TemporaryDirectory(prefix="dkv-bar-") as directory:
        measure(given.puts, given.keys, Path(directory), profile=given.profile)


if __name__ == "__main__":
    main()
