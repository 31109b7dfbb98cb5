"""The client process of rolling_upgrade.py.

    python rolling_upgrade_load.py NAME ENDPOINTS OPTIONS_AS_JSON

This script also runs with old client libraries, so it may only use the API of dkv 0.4.0.

When stdin is closed, the script stops writing and prints its acknowledged writes as a line of JSON.
When the key load/end appears, it prints its watch events as a second line.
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
    """The client's activities. Each runs in a thread and writes under load/NAME/ACTIVITY/."""

    def __init__(self, kv: Client, name: str) -> None:
        self.kv = kv
        self.name = name
        self.stopped = Event()
        self.acknowledged: dict[str, int] = {}  # The revision of each written key.
        self.latencies_s: list[float] = []

    def write(self, writer: int) -> None:
        for key in self._keys(f"write/{writer}"):
            start = time.monotonic()
            self.acknowledged[key] = self.kv.put(key, key).key_revision
            self.latencies_s.append(time.monotonic() - start)

    def hold(self) -> None:
        """Hold one lock for the whole run. Each guarded write proves that it is still held."""
        lock = self.kv.lock(f"held-by-{self.name}")
        with lock:
            for key in self._keys("hold"):
                outcome = self.kv.txn([lock.held], [Do.put(key, key)])
                assert outcome.succeeded, "lost the lock during the upgrade"
                self.acknowledged[key] = outcome.revision

    def contend(self) -> None:
        """Increment a counter under a shared lock. Two holders at once would lose an update."""
        for key in self._keys("contend"):
            with self.kv.lock("contended"):
                counter = int(self.kv.get("counter").value)
                self.acknowledged[key] = self.kv.put(key, key).key_revision
                self.kv.put("counter", str(counter + 1))

    def watch(self) -> list[tuple[str, int]]:
        with self.kv.watch(prefix="load/", revision=1) as watch:
            events = itertools.takewhile(lambda event: event.key != b"load/end", watch)
            return [(event.key.decode(), event.revision) for event in events]

    def _keys(self, activity: str) -> Iterator[str]:
        keys = (f"load/{self.name}/{activity}/{number}" for number in itertools.count())
        return itertools.takewhile(lambda _: not self.stopped.is_set(), keys)


def main(name: str, endpoints: str, options: str) -> None:
    with ThreadPoolExecutor(WRITERS + 3) as pool, Client(endpoints, **json.loads(options)) as kv:
        load = Load(kv, name)
        events = pool.submit(load.watch)
        writers = [pool.submit(load.write, writer) for writer in range(WRITERS)]
        writers += [pool.submit(load.hold), pool.submit(load.contend)]
        for future in (events, *writers):
            future.add_done_callback(Future.result)  # Logs any exception immediately.
        sys.stdin.read()
        load.stopped.set()
        for future in writers:
            future.result()
        report = {
            "version": __version__,
            "writes": load.acknowledged,
            "max_latency_s": max(load.latencies_s),
        }
        print(json.dumps(report), flush=True)
        print(json.dumps(events.result(kv.timeout)), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
