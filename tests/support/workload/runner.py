"""Runs the clients of the checked workload, each in a thread."""

import time
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing
from functools import partial
from itertools import count, pairwise
from random import Random
from secrets import token_hex
from threading import Event, Thread
from typing import Protocol, Self

from dkv._errors import ConditionFailed, Unavailable
from dkv_services.check.linearizability import RecordedOp
from tests.support.waiting import wait_until
from tests.support.workload.checks import (
    Change,
    Hold,
    WatchLog,
    check_linearizable,
    check_mutual_exclusion,
    check_watches,
)

LOCK = b"lock"
LOCK_TTL_S = 20
TIMEOUT_S = 120.0
# The shared keys change regularly, because each write with an unknown outcome slows down the
# linearizability check of its key.
_USES_PER_SHARED_KEY = 200

# Yields the changes under a prefix, starting at a revision.
Watcher = Callable[[bytes, int], Generator[Change]]
# Holds `LOCK` during a block. Yields the monotonic time before which its lease cannot expire, or
# None if it has given up waiting.
Contender = Callable[[], AbstractContextManager[float | None]]


class RecordingClient(Protocol):
    """The interface of `dkv_services.check.linearizability.recorder.Recorder`."""

    history: list[RecordedOp]

    @property
    def errors(self) -> Sequence[Exception]: ...

    def get(self, key: bytes) -> RecordedOp | None: ...

    def put(self, key: bytes, value: bytes, expected: int | None = None) -> RecordedOp | None: ...

    def delete(self, key: bytes, expected: int | None = None) -> RecordedOp | None: ...


class Workload:
    """Clients that use a cluster during a `with` block, at the end of which they are checked.

    In each round, a writer creates a key that is never written again, so that no later write can
    hide its loss. It then reads and writes one of a few shared keys. All values are unique.
    Every client must make progress both before and after the block.

    Args:
        writers: Clients that read and write.
        readers: Clients that only read. A writer blocks at a partitioned node, and would miss that
            node's stale reads.
        watchers: The first watches the whole store. The others watch the shared keys.
        contenders: Clients that take turns holding a lock.
        max_pause_s: The longest pause within a round. With 0, requests are always in flight.

    Attributes:
        holds: The periods in which a contender held the lock.
    """

    def __init__(
        self,
        writers: Sequence[RecordingClient],
        *,
        readers: Sequence[RecordingClient] = (),
        watchers: Sequence[Watcher] = (),
        contenders: Sequence[Contender] = (),
        max_pause_s: float = 0.2,
    ) -> None:
        self.holds: list[Hold] = []
        self._writers = writers
        self._readers = readers
        self._watchers = watchers
        self._contenders = contenders
        self._max_pause_s = max_pause_s
        prefix = f"load/{token_hex(4)}/".encode()
        self._once_prefix = prefix + b"once/"
        self._shared_prefix = prefix + b"shared/"
        self._last_key = self._shared_prefix + b"last"  # Writing it ends the watches.
        self._values = count()
        self._shared_key_uses = count()
        self._first_revision = 0
        self._watch_logs: dict[Thread, WatchLog] = {}
        self._threads: list[Thread] = []
        self._completed_rounds: dict[str, int] = {}
        self._lock_errors: list[Exception] = []
        self._crashes: list[Exception] = []
        self._stopping = Event()

    def __enter__(self) -> Self:
        self.start()
        try:
            self.wait_for_progress()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_error: object) -> None:
        try:
            if error_type is not None:
                return
            self.wait_for_progress()
        finally:
            self.stop()
        self._check()

    def start(self) -> None:
        """Start the clients. Unlike a `with` block, this leaves all checks to the caller."""
        if self._watchers:
            self._first_revision = self._put_marker(self._shared_prefix + b"first")
        for number, watcher in enumerate(self._watchers):
            log = WatchLog(self._shared_prefix if number else b"", [])
            self._watch_logs[self._spawn(partial(self._watch, watcher, log))] = log
        for number, writer in enumerate(self._writers):
            self._repeat(f"writer {number}", partial(self._write, writer))
        for number, reader in enumerate(self._readers):
            self._repeat(f"reader {number}", partial(self._read, reader))
        for number, contender in enumerate(self._contenders):
            name = f"contender {number}"
            self._repeat(name, partial(self._contend, name, contender))

    def stop(self) -> None:
        """Let each client finish its round, and raise the exception of any that has crashed."""
        self._stopping.set()
        for thread in self._threads:
            thread.join()
        self._raise_crash()

    def wait_for_progress(self, rounds: int = 1) -> None:
        """Wait until every client has begun and completed this many rounds without an error."""
        before = dict(self._completed_rounds)

        def has_progressed(name: str) -> bool:
            return self._completed_rounds[name] > before[name] + rounds

        for name in before:
            self._wait_until(partial(has_progressed, name), f"{name} makes progress")

    def wait_for_writes(self, rounds: int) -> None:
        """Wait until the writers together have completed more rounds, even if some are cut off."""

        def count_rounds() -> int:
            return sum(self._completed_rounds[f"writer {n}"] for n in range(len(self._writers)))

        target = count_rounds() + rounds
        self._wait_until(lambda: count_rounds() >= target, f"{rounds} rounds of writes")

    # -- observations ----------------------------------------------------------------------------
    @property
    def history(self) -> list[RecordedOp]:
        """The acknowledged operations, and the writes with an unknown outcome."""
        return [op for client in (*self._writers, *self._readers) for op in client.history]

    @property
    def errors(self) -> list[Exception]:
        """The errors of all failed calls. A failed condition does not count."""
        return self._lock_errors + [
            error
            for client in (*self._writers, *self._readers)
            for error in client.errors
            if not isinstance(error, ConditionFailed)
        ]

    def acknowledged_puts(self) -> dict[str, str]:
        """Return the keys that were created and will never change, with their values."""
        return {
            op.key.decode(): op.value.decode()
            for op in self.history
            if op.key.startswith(self._once_prefix)
            and op.is_known
            and not op.is_read_only
            and op.value is not None
        }

    def longest_write_gap_s(self, since_ns: int = 0) -> float:
        """Return the longest gap between acknowledged writes since a `perf_counter_ns` time."""
        writes = (op for op in self.history if op.op != "get")
        times = sorted(op.return_time for op in writes if op.return_time is not None)
        gaps = (later - earlier for earlier, later in pairwise(times) if later > since_ns)
        return max(gaps, default=0) / 1e9

    # -- clients: a round returns whether it was successful ----------------------------------------
    def _write(self, client: RecordingClient, rng: Random) -> bool:
        value = b"%d" % next(self._values)
        # If a retry were executed again, its condition would fail, which no linearization explains.
        creation = client.put(self._once_prefix + value, value, 0)
        key = self._choose_shared_key(rng)
        read = client.get(key)
        time.sleep(rng.uniform(0, self._max_pause_s))
        if read is None:
            return False
        expected = read.revision if rng.random() < 0.6 else None
        if rng.random() < 0.8:
            write = client.put(key, b"%d" % next(self._values), expected)
        else:
            write = client.delete(key, expected or None)
        return all(op is not None and op.is_known for op in (creation, write))

    def _read(self, client: RecordingClient, rng: Random) -> bool:
        # A writer sends three requests per pause, and a reader should not send fewer.
        time.sleep(rng.uniform(0, self._max_pause_s / 3))
        return client.get(self._choose_shared_key(rng)) is not None

    def _choose_shared_key(self, rng: Random) -> bytes:
        oldest = next(self._shared_key_uses) // _USES_PER_SHARED_KEY
        # With two writers per key, conflicts are frequent.
        return self._shared_prefix + b"%d" % (oldest + rng.randrange(len(self._writers)) // 2)

    def _contend(self, name: str, contender: Contender, rng: Random) -> bool:
        try:
            with contender() as expiry_s:
                start_s = time.monotonic()
                if expiry_s is None or expiry_s <= start_s:
                    return False
                time.sleep(rng.uniform(0.02, 0.2))
                self.holds.append(Hold(start_s, min(time.monotonic(), expiry_s), name))
        except Unavailable as error:
            self._lock_errors.append(error)
            return False
        return True

    def _watch(self, watcher: Watcher, log: WatchLog) -> None:
        with closing(watcher(log.prefix, self._first_revision)) as changes:
            for change in changes:
                log.changes.append(change)
                if change.key == self._last_key:
                    return

    # -- checks ----------------------------------------------------------------------------------
    def _check(self) -> None:
        if self._watchers:
            revisions = range(self._first_revision, self._put_marker(self._last_key) + 1)
            self._wait_until(
                lambda: not any(thread.is_alive() for thread in self._watch_logs), "the watches end"
            )
            check_watches(list(self._watch_logs.values()), revisions, self.history)
        self._read_all_keys()
        check_linearizable(self.history)
        check_mutual_exclusion(self.holds)

    def _put_marker(self, key: bytes) -> int:
        put = self._writers[0].put(key, b"marker")
        assert put is not None, self.errors
        assert put.revision is not None, self.errors
        return put.revision

    def _read_all_keys(self) -> None:
        """End the history with a read of every key, so that a lost write is not linearizable."""
        keys = sorted({op.key for op in self.history})

        def read_share(number: int, client: RecordingClient) -> None:
            for key in keys[number :: len(self._writers)]:
                self._wait_until(partial(client.get, key), f"{key!r} is read")

        with ThreadPoolExecutor(len(self._writers)) as pool:
            list(pool.map(read_share, count(), self._writers))

    # -- threads ---------------------------------------------------------------------------------
    def _repeat(self, name: str, run_round: Callable[[Random], bool]) -> None:
        def loop() -> None:
            rng = Random(name)
            while not self._stopping.is_set():
                if run_round(rng):
                    self._completed_rounds[name] += 1

        self._completed_rounds[name] = 0
        self._threads.append(self._spawn(loop))

    def _spawn(self, function: Callable[[], None]) -> Thread:
        def run() -> None:
            try:
                function()
            except Exception as error:
                self._crashes.append(error)

        # After a failure, a watch only ends when its client is closed.
        thread = Thread(target=run, daemon=True)
        thread.start()
        return thread

    def _wait_until(self, condition: Callable[[], object], description: str) -> None:
        wait_until(lambda: self._crashes or condition(), description, timeout_s=TIMEOUT_S)
        self._raise_crash()

    def _raise_crash(self) -> None:
        if self._crashes:
            raise self._crashes[0]
