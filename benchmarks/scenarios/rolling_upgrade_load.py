"""The load of versions.py. It uses only what the client of 0.3.0 has, and runs with any since.

    python rolling_upgrade_load.py NAME ENDPOINTS OPTIONS_AS_JSON

When its input ends, it stops writing and prints a line of JSON. When it sees the key load/end, it
prints the events of its watch as a second line. It expects that no call fails.
"""

import itertools
import json
import sys
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from threading import Event

from dkv import __version__
from dkv.client import Client, Do

WRITERS = 2


class Load:
    """Each method is for a thread, and writes keys that begin with load/NAME/ and its own name."""

    def __init__(self, kv: Client, name: str) -> None:
        self.kv = kv
        self.name = name
        self.stopped = Event()
        self.acknowledged: dict[str, int] = {}  # key → revision
        self.waits_s: list[float] = []

    def write(self, writer: int) -> None:
        for key in self._keys(f"write/{writer}"):
            began = time.monotonic()
            self.acknowledged[key] = self.kv.put(key, key).key_revision
            self.waits_s.append(time.monotonic() - began)

    def hold(self) -> None:
        """Keep one lock from first to last. Each write proves that it is still held."""
        lock = self.kv.lock(f"held-by-{self.name}")
        with lock:
            for key in self._keys("hold"):
                outcome = self.kv.txn([lock.held], [Do.put(key, key)])
                assert outcome.succeeded, "the lock is lost"
                self.acknowledged[key] = outcome.revision

    def contend(self) -> None:
        """Count turns under a lock that all loads want. Two holders at once would lose a turn."""
        for key in self._keys("contend"):
            with self.kv.lock("contended"):
                turns = int(self.kv.get("turns").value)
                self.acknowledged[key] = self.kv.put(key, key).key_revision
                self.kv.put("turns", str(turns + 1))

    def watch(self) -> list[tuple[str, int]]:
        with self.kv.watch(prefix="load/", revision=1) as watch:
            events = itertools.takewhile(lambda event: event.key != b"load/end", watch)
            return [(event.key.decode(), event.revision) for event in events]

    def _keys(self, kind: str) -> Iterator[str]:
        keys = (f"load/{self.name}/{kind}/{number}" for number in itertools.count())
        return itertools.takewhile(lambda _: not self.stopped.is_set(), keys)


def main(name: str, endpoints: str, options: str) -> None:
    with ThreadPoolExecutor(WRITERS + 3) as pool, Client(endpoints, **json.loads(options)) as kv:
        load = Load(kv, name)
        events = pool.submit(load.watch)
        writing = [pool.submit(load.write, writer) for writer in range(WRITERS)]
        writing += [pool.submit(load.hold), pool.submit(load.contend)]
        for work in (events, *writing):
            work.add_done_callback(Future.result)  # logs an exception at once
        sys.stdin.read()
        load.stopped.set()
        for work in writing:
            work.result()
        told = {"version": __version__, "writes": load.acknowledged, "wait_s": max(load.waits_s)}
        print(json.dumps(told), flush=True)
        print(json.dumps(events.result(kv.timeout)), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
