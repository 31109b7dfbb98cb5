"""How long clients wait for a turn of the state machine while state.db is committed.

    python -m tests.performance.bars.turns [--seconds 20] [--rate 5000]

A state machine on real files gets entries of 64 puts of 256 bytes at a steady rate, and ten reads
with each.
"""

import argparse
import tempfile
import time
from pathlib import Path
from queue import SimpleQueue
from random import Random
from typing import Any

from dkv.actors.machine.machine import Machine
from dkv.actors.storage.data_dir import DataDirectory
from dkv.counters import Counters
from dkv.kv.state import State
from dkv.letters.address import Instant
from dkv.letters.messages import Apply, Read, StateCommitted
from dkv.limits import MS, NEVER_US, SECOND, ClusterLimits
from dkv.packing import pack
from tests.performance.bars.apply import Feed, key_of

_PUTS = 64
_GETS = 10
_KEYS = 50_000


def now() -> Instant:
    return Instant(time.monotonic_ns() // 1_000, time.time_ns() // 1_000_000)


def measure(folder: Path, seconds: int, rate: int) -> None:
    ended: SimpleQueue[None] = SimpleQueue()
    directory, feed, rng = DataDirectory(folder, wake=lambda: ended.put(None)), Feed(), Random(1)
    state = State(directory.table(7), ClusterLimits())
    machine = Machine(state, directory, "n2", 1, Counters())
    machine.handle([Apply((feed.opening(),))], now())
    took: list[int] = []
    begin = time.monotonic_ns() // 1_000
    cpu = time.process_time()
    for number in range(seconds * rate // _PUTS):
        keys = [key_of(rng.randrange(_KEYS)) for _ in range(_PUTS + _GETS)]
        reads = ((b"", NEVER_US, pack([("get", key) for key in keys[_PUTS:]])),)
        (entry,) = feed.puts(keys[:_PUTS])
        batch: list[Any] = [Apply((entry,)), Read(number, 0, reads)]
        while not ended.empty():
            ended.get()
            batch.append(StateCommitted())
        due = begin + number * _PUTS * SECOND // rate
        time.sleep(max(due - time.monotonic_ns() // 1_000, 0) / SECOND)
        while batch or machine.deadline == 0:
            began = now()
            machine.handle(batch, began)
            took.append(now().us - began.us)
            batch = []
    took.sort()
    parts = {"half": 0.5, "99 %": 0.99, "99.9 %": 0.999}
    words = [f"{name} {took[int(len(took) * part)] / MS:.2f}" for name, part in parts.items()]
    print(
        f"turns (ms): {', '.join(words)}, longest {', '.join(f'{us / MS:.0f}' for us in took[-5:])}"
    )
    print(f"CPU: {(time.process_time() - cpu) / seconds * 100:.0f} % of a core")


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--seconds", type=int, default=20)
    parser.add_argument("--rate", type=int, default=5_000)
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="dkv-bar-") as folder:
        measure(Path(folder), given.seconds, given.rate)


if __name__ == "__main__":
    main()
