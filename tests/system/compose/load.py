"""A background write load for the Compose cluster that verifies every acknowledged write.

Each worker writes new keys with unique values. All workers also increment a shared counter with
conditional puts.

`Project` is the Docker Compose project. A `Rejected` request was certainly not applied, while an
`Uncertain` one may have been.
"""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise

from dkv.client import Client, ConditionFailed, Rejected, Uncertain
from tests.support.waiting import wait_until
from tests.system.compose.project import INITIAL_MEMBERS, WAIT_TIMEOUT_S, Project

WORKERS = 3
_PAUSE_S = 0.01
_TIMEOUT_S = 15.0
_PUTS_PER_INCREMENT = 5
COUNTER = "counter"


class Load:
    """Worker threads that keep writing, and record which writes were acknowledged."""

    def __init__(self, project: Project) -> None:
        self._project = project
        self.acked_puts: dict[str, str] = {}
        self.acked_increments = 0
        self.uncertain_increments = 0  # These may or may not have been applied.
        self.ack_times: list[float] = []
        self._lock = threading.Lock()
        self._stop_requested = threading.Event()
        self._errors: list[BaseException] = []
        self._threads = [
            threading.Thread(target=self._run_worker, args=(n,)) for n in range(WORKERS)
        ]

    def start(self) -> None:
        for thread in self._threads:
            thread.start()

    def stop(self) -> None:
        self._stop_requested.set()
        for thread in self._threads:
            thread.join()
        if self._errors:
            raise self._errors[0]

    @contextmanager
    def step(self, description: str) -> Iterator[None]:
        """Print how long the block took, and its longest gap between acknowledged writes."""
        start = time.monotonic()
        yield
        with self._lock:
            end = time.monotonic()
            times = [start, *(t for t in self.ack_times if t > start), end]
        longest_gap_s = max(later - earlier for earlier, later in pairwise(times))
        print(f"  {description}: {end - start:.1f} s; longest write gap {longest_gap_s:.2f} s")

    def wait_for_write(self) -> None:
        """Wait until another write is acknowledged."""
        count = len(self.ack_times)
        wait_until(
            lambda: len(self.ack_times) > count, "a write is acknowledged", timeout_s=WAIT_TIMEOUT_S
        )

    def _run_worker(self, number: int) -> None:
        nodes = INITIAL_MEMBERS[number % 3 :] + INITIAL_MEMBERS[: number % 3]
        try:
            with self._project.client(*nodes, timeout=_TIMEOUT_S) as kv:
                count = 0
                while not self._stop_requested.is_set():
                    count += 1
                    self._put(kv, f"load/{number}/{count}", f"{number}.{count}")
                    if count % _PUTS_PER_INCREMENT == 0:
                        self._increment(kv)
                    time.sleep(_PAUSE_S)
        except BaseException as error:
            self._errors.append(error)

    def _put(self, kv: Client, key: str, value: str) -> None:
        try:
            kv.put(key, value)
        except (Rejected, Uncertain):
            return
        with self._lock:
            self.acked_puts[key] = value
            self.ack_times.append(time.monotonic())

    def _increment(self, kv: Client) -> None:
        try:
            item = kv.get(COUNTER)
        except (Rejected, Uncertain):
            return
        count = int(item.value or b"0") if item else 0
        revision = item.key_revision if item else 0
        try:
            kv.put(COUNTER, str(count + 1), expected=revision)
        except (ConditionFailed, Rejected):
            return
        except Uncertain:
            with self._lock:
                self.uncertain_increments += 1
            return
        with self._lock:
            self.acked_increments += 1
            self.ack_times.append(time.monotonic())

    def check(self) -> str:
        """Assert that the cluster has every acknowledged write, and return a summary."""
        with self._project.client(timeout=30.0) as kv:
            values = {item.key.decode(): (item.value or b"").decode() for item in kv.list("load/")}
            counter = kv.get(COUNTER)
        lost = {key for key, value in self.acked_puts.items() if values.get(key) != value}
        assert not lost, f"{len(lost)} acknowledged writes are lost, {sorted(lost)[:5]} among them"
        count = int(counter.value or b"0") if counter else 0
        assert (
            self.acked_increments <= count <= self.acked_increments + self.uncertain_increments
        ), (
            f"the counter is {count} after {self.acked_increments} acknowledged "
            f"and {self.uncertain_increments} uncertain increments"
        )
        return (
            f"{len(self.acked_puts):,} keys, counter {count}; {self.uncertain_increments} unknown"
        )
