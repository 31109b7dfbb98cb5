"""Tests that after compaction, state.db uses at most three times the live data plus a constant.

The simulated store has no pages, so these tests run the state machine on a real SQLite file.
"""

from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from dkv._limits import KIB, MS, NEVER_US, SECOND
from dkv._protocol.ops import operation
from dkv._protocol.schema import RawOp
from dkv._release import CURRENT_RELEASE
from dkv_actors.core.counters import Counters
from dkv_actors.core.kv.retention import StorageLimits
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.version import Version, version_bytes
from dkv_actors.core.limits import StateLimits
from dkv_actors.core.messages.address import Instant
from dkv_actors.core.messages.entries import EntryKind, create_entry, pack_bootstrapped
from dkv_actors.core.messages.messages import (
    Apply,
    Durable,
    LogLine,
    StateCommitted,
    Stop,
)
from dkv_actors.core.messages.payloads import pack_batch, pack_request
from dkv_actors.runtime.storage.state_db import SqliteStateStore
from dkv_actors.state_machine.state_machine import StateMachine
from tests.support.seeds import seeds
from tests.support.stores import MemoryStores, SimDisk

# Covers each table's first page and the tombstones of the last revision.
OVERHEAD_BYTES = 48 * KIB


class StateMachineHarness:
    """Drives a state machine without Raft, and applies the compactions that it proposes."""

    def __init__(self, directory: Path, quota: int = 0) -> None:
        self.quota_log_levels: list[str] = []
        self.store = SqliteStateStore(directory / "state.db", 7)
        self.state = State(self.store, StateLimits())
        policy = StorageLimits(quota=quota)
        self._machine = StateMachine(
            self.state, MemoryStores(SimDisk()), "n1", 1, Counters(), policy
        )
        self.now_us = self.state.cluster_time_ms * MS
        self._handle()
        if not self.state.applied_index:
            self.apply_entry(EntryKind.BOOTSTRAPPED, pack_bootstrapped(CURRENT_RELEASE.level))

    def _handle(self, *messages: Any) -> None:
        """Deliver the messages, and keep running the state machine while it has immediate work."""
        outbox = self._machine.handle(list(messages), Instant(self.now_us, 0))
        self.store.poll_commit(wait=True)
        for _to, msg in outbox:
            match msg:
                case LogLine(level, "quota"):
                    self.quota_log_levels.append(level)
        for _to, msg in outbox:
            # `compaction` holds the compaction requests that the state machine wants proposed.
            if isinstance(msg, Durable) and msg.compaction:
                self.apply_entry(EntryKind.COMMANDS, pack_batch("", 0, 0, msg.compaction))
        if self._machine._commits.in_flight_index:
            self._handle(StateCommitted())
        elif self._machine.deadline == 0:
            self._handle()

    def apply_entry(self, kind: EntryKind, payload: bytes = b"") -> None:
        entry = create_entry(
            self.state.checksum,
            index=self.state.applied_index + 1,
            term=1,
            kind=kind,
            cluster_time_ms=self.now_us // MS,
            timestamp_ms=self.now_us // MS,
            payload=payload,
        )
        self._handle(Apply((entry,)))

    def execute(self, *ops: RawOp, session: int = 0, first_sequence: int = 0) -> None:
        """Apply a request. A session caches its response under `first_sequence`."""
        request = pack_request("anna", session, first_sequence, max(first_sequence, 1), ops)
        self.apply_entry(EntryKind.COMMANDS, pack_batch("n2", 1, 1, (request,)))

    def run_until_idle(self) -> None:
        """Let time pass until the state machine has nothing to do."""
        while (due_us := self._machine.deadline) != NEVER_US:
            self.now_us = max(self.now_us, due_us)
            self._handle()

    def compact(self) -> None:
        self.execute(operation("compact"))
        self.run_until_idle()

    def check_space(self, live_bytes: int) -> None:
        # The store counts whole SQLite pages, whereas the argument
        # counts only the current keys and values.
        in_use = self.store.sizes().used_bytes
        assert in_use <= 3 * live_bytes + OVERHEAD_BYTES, f"{in_use} in use for {live_bytes} bytes"

    def stop(self) -> None:
        self._machine.handle([Stop()], Instant(self.now_us, 0))


def put(key: bytes, value: bytes, **extra_fields: Any) -> RawOp:
    return operation("put", key=key, value=value, **extra_fields)


def live_bytes(values: dict[bytes, bytes]) -> int:
    return sum(
        version_bytes(Version(0, key, value, 0, 0, 0, "", 0, 0)) for key, value in values.items()
    )


def space_follows_live_data(seed: int) -> None:
    """Check disk usage after random puts, deletes, lease expiries, commits and compactions."""
    rng = Random(seed)
    sizes = rng.sample((0, 40, 200, 700, 1_400, 2_050, 3_000, 4_020, 4_100, 5_400, 9_000), k=2)
    count = min(1_500, 1_500 * KIB // (sum(sizes) + 100))
    batch_size = rng.choice((count // 40, count // 8))
    values: dict[bytes, bytes] = {}
    leased_keys: set[bytes] = set()

    def write(
        harness: StateMachineHarness, keys: list[bytes], *, deletes: float, leases: float
    ) -> None:
        """Put or delete each key. `deletes` and `leases` are probabilities per key."""
        for start in range(0, len(keys), batch_size):
            ops = []
            for key in keys[start : start + batch_size]:
                leased_keys.discard(key)
                if rng.random() < deletes:
                    values.pop(key, None)
                    ops.append(operation("delete", key=key))
                    continue
                values[key] = rng.randbytes(rng.choice(sizes))
                if rng.random() < leases:
                    leased_keys.add(key)
                ops.append(put(key, values[key], **({"lease": 1} if key in leased_keys else {})))
            harness.execute(*ops)
            if rng.random() < 0.3:
                rng.choice((harness.run_until_idle, harness.compact))()

    with TemporaryDirectory() as directory:
        harness = StateMachineHarness(Path(directory))
        try:
            harness.execute(operation("lease_grant", lease=1, ttl_ms=3_600_000))
            keys = [b"k/%d" % number for number in range(count)]
            write(harness, keys, deletes=0, leases=rng.choice((0, 0.5)))
            for deletes in (0.3, 1.0):
                sample = rng.sample(list(values), k=int(len(values) * rng.uniform(0.4, 0.8)))
                write(harness, rng.choice((sample, sorted(sample))), deletes=deletes, leases=0)
                harness.compact()
                harness.check_space(live_bytes(values))
            harness.now_us += 3_600 * SECOND
            harness.apply_entry(EntryKind.EXPIRE)
            values = {key: value for key, value in values.items() if key not in leased_keys}
            harness.compact()
            harness.check_space(live_bytes(values))
        finally:
            harness.stop()
        check_content(Path(directory), values)


def check_content(directory: Path, values: dict[bytes, bytes]) -> None:
    """Check that state.db passes the startup checks and contains exactly these values."""
    harness = StateMachineHarness(directory)
    versions = harness.store.scan(0, 2**40)
    harness.stop()
    assert {
        version.key: version.value for version in versions if version.value is not None
    } == values


@pytest.mark.parametrize("seed", seeds(3))
def test_space_follows_live_data_in_any_order(seed: int) -> None:
    space_follows_live_data(seed)


def test_dropping_cached_session_responses_frees_pages(tmp_path: Path) -> None:
    harness = StateMachineHarness(tmp_path)
    sessions = range(1, 51)
    harness.execute(*[operation("open_session") for _ in sessions])
    failing_delete = operation("delete", key=b"k", expected=1)
    for first, count in ((1, 400), (401, 1)):
        for session in sessions:
            harness.execute(*[failing_delete] * count, session=session, first_sequence=first)
        harness.run_until_idle()
        assert count == 1 or harness.store.sizes().used_bytes > 150 * KIB
    harness.check_space(0)
    harness.stop()


def test_history_does_not_count_towards_the_quota(tmp_path: Path) -> None:
    harness = StateMachineHarness(tmp_path, quota=256 * KIB)
    harness.execute(*[put(b"%4000d" % number, b"") for number in range(80)])
    harness.run_until_idle()
    harness.execute(operation("delete_range", start=b" ", end=b"9"))
    harness.run_until_idle()
    harness.stop()
    assert harness.quota_log_levels == ["warning", "info"]
    assert harness.state.compacted_revision == 0
