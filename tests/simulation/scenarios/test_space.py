"""After compaction, the pages in use have at most twice the size of the live data, plus a constant.

The simulated store has no pages, so these tests drive the real state machine on a real state.db.
"""

import sqlite3
from contextlib import closing
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from dkv.counters import Counters
from dkv.kv.retention import RetentionPolicy
from dkv.kv.state import State
from dkv.kv.store import Meta
from dkv.kv.version import Version, pack_versions, unpack_versions, version_bytes
from dkv.limits import KIB, MS, NEVER_US, SECOND, ClusterLimits
from dkv.messages.address import Instant
from dkv.messages.entries import (
    EntryKind,
    create_entry,
    pack_batch,
    pack_bootstrapped,
    pack_request,
)
from dkv.messages.messages import (
    Apply,
    Durable,
    LogLine,
    StateCommitted,
    Stop,
)
from dkv.protocol.ops import operation
from dkv.protocol.schema import RawOp
from dkv.release import CURRENT_RELEASE
from dkv_actors.state_machine.state_machine import StateMachine
from dkv_actors.storage.chunks import chunk_checksum
from dkv_actors.storage.state_db import SqliteStateStore
from tests.support.seeds import seeds
from tests.support.stores import MemoryStores, SimDisk

CONSTANT_BYTES = 48 * KIB  # the tables' first pages, and the tombstones of the last revision


class Solo:
    """A state machine on state.db. Like a leader, it appends the compactions that it proposes."""

    def __init__(self, directory: Path, quota: int = 0) -> None:
        self.logged: list[str] = []  # the levels of the lines about the quota
        self.store = SqliteStateStore(directory / "state.db", 7)
        self.state = State(self.store, ClusterLimits())
        policy = RetentionPolicy(quota=quota)
        self._machine = StateMachine(
            self.state, MemoryStores(SimDisk()), "n1", 1, Counters(), policy
        )
        self.now_us = self.state.cluster_time_ms * MS
        self.is_full = False
        self._turn()
        if not self.state.applied_index:
            self.enter(EntryKind.BOOTSTRAPPED, pack_bootstrapped(CURRENT_RELEASE.level))

    def _turn(self, *letters: Any) -> None:
        out = self._machine.handle(list(letters), Instant(self.now_us, 0))
        self.store.poll_commit(wait=True)
        for _to, msg in out:
            match msg:
                case Durable(is_full=is_full):
                    self.is_full = is_full
                case LogLine(level, "quota"):
                    self.logged.append(level)
        for _to, msg in out:
            if isinstance(msg, Durable) and msg.compaction:
                self.enter(EntryKind.COMMANDS, pack_batch("", 0, 0, msg.compaction))
        if self._machine._commits.in_flight_index:
            self._turn(StateCommitted())
        elif self._machine.deadline == 0:
            self._turn()

    def enter(self, kind: EntryKind, payload: bytes = b"") -> None:
        self._turn(
            Apply(
                (
                    create_entry(
                        self.state.checksum,
                        index=self.state.applied_index + 1,
                        term=1,
                        kind=kind,
                        cluster_time_ms=self.now_us // MS,
                        wall_ms=self.now_us // MS,
                        payload=payload,
                    ),
                )
            )
        )

    def do(self, *ops: RawOp, session: int = 0, first: int = 0) -> None:
        request = pack_request("anna", session, first, max(first, 1), ops)
        self.enter(EntryKind.COMMANDS, pack_batch("n2", 1, 1, (request,)))

    def rest(self) -> None:
        """Let time pass until the state machine has nothing to do."""
        while (due_us := self._machine.deadline) != NEVER_US:
            self.now_us = max(self.now_us, due_us)
            self._turn()

    def compact(self) -> None:
        self.do(operation("compact"))
        self.rest()

    def check_space(self, live_bytes: int) -> None:
        in_use = self.store.sizes()["live_bytes"]
        assert in_use <= 2 * live_bytes + CONSTANT_BYTES, f"{in_use} in use for {live_bytes} bytes"

    def stop(self) -> None:
        self._machine.handle([Stop()], Instant(self.now_us, 0))


def put(key: bytes, value: bytes, **more: Any) -> RawOp:
    return operation("put", key=key, value=value, **more)


def live_bytes(values: dict[bytes, bytes]) -> int:
    return sum(
        version_bytes(Version(0, key, value, 0, 0, 0, "", 0, 0)) for key, value in values.items()
    )


def space_follows_live_data(seed: int) -> None:
    """Write, overwrite and delete keys and let leases end, in a random order. Commits, compactions
    and restarts come in between."""
    dice = Random(seed)
    sizes = dice.sample((0, 40, 200, 700, 1_400, 2_050, 3_000, 4_020, 4_100, 5_400, 9_000), k=2)
    count = min(1_500, 1_500 * KIB // (sum(sizes) + 100))
    batch = dice.choice((count // 40, count // 8))
    values: dict[bytes, bytes] = {}
    leased: set[bytes] = set()

    def write(solo: Solo, keys: list[bytes], *, deletes: float, leases: float) -> None:
        for start in range(0, len(keys), batch):
            ops = []
            for key in keys[start : start + batch]:
                leased.discard(key)
                if dice.random() < deletes:
                    values.pop(key, None)
                    ops.append(operation("delete", key=key))
                    continue
                values[key] = dice.randbytes(dice.choice(sizes))
                leased.update([key] * (dice.random() < leases))
                ops.append(put(key, values[key], **({"lease": 1} if key in leased else {})))
            solo.do(*ops)
            if dice.random() < 0.3:
                dice.choice((solo.rest, solo.compact))()

    with TemporaryDirectory() as directory:
        solo = Solo(Path(directory))
        try:
            solo.do(operation("grant", lease=1, ttl_ms=3_600_000))
            keys = [b"k/%d" % number for number in range(count)]
            write(solo, keys, deletes=0, leases=dice.choice((0, 0.5)))
            for deletes in (0.3, 1.0):
                some = dice.sample(list(values), k=int(len(values) * dice.uniform(0.4, 0.8)))
                write(solo, dice.choice((some, sorted(some))), deletes=deletes, leases=0)
                solo.compact()
                solo.check_space(live_bytes(values))
            solo.now_us += 3_600 * SECOND
            solo.enter(EntryKind.EXPIRE)
            values = {key: value for key, value in values.items() if key not in leased}
            solo.compact()
            solo.check_space(live_bytes(values))
        finally:
            solo.stop()
        check_content(Path(directory), values)


def check_content(directory: Path, values: dict[bytes, bytes]) -> None:
    """The file passes the startup check, and has these values and no others."""
    solo = Solo(directory)
    found = solo.store.scan(0, 2**40)
    solo.stop()
    assert {v.key: v.value for v in found if v.value is not None} == values


@pytest.mark.parametrize("seed", seeds(3))
def test_space_follows_live_data_in_any_order(seed: int) -> None:
    space_follows_live_data(seed)


@pytest.mark.parametrize(("size", "every"), [(200, 6), (1, 2), (2_050, 4)])
def test_deleting_some_keys_ends_the_quota(tmp_path: Path, size: int, every: int) -> None:
    solo = Solo(tmp_path, quota=256 * KIB)
    dice = Random(1)
    count = 0
    while not solo.is_full:
        step = (10 if count else 200) * KIB // (size + 32)
        solo.do(*[put(b"k/%d" % n, dice.randbytes(size)) for n in range(count, count + step)])
        solo.rest()
        count += step
    began_us = solo.now_us
    for start in range(0, count, 1_000):
        numbers = range(start, min(start + 1_000, count), every)
        solo.do(*[operation("delete", key=b"k/%d" % n) for n in numbers])
    solo.rest()
    solo.stop()
    assert not solo.is_full
    assert solo.logged == ["warning", "info"]
    assert solo.now_us - began_us < 5 * SECOND


def test_a_file_with_thin_chunks_is_mended_without_any_entry(tmp_path: Path) -> None:
    """Version 0.3.0 left each thinned chunk on its page."""
    solo = Solo(tmp_path)
    dice = Random(1)
    values = {b"k/%d" % number: dice.randbytes(200) for number in range(1_000)}
    solo.do(*[put(key, value) for key, value in values.items()])
    solo.rest()
    meta = solo.store.meta()
    solo.stop()
    with closing(sqlite3.connect(tmp_path / "state.db")) as file, file:
        for first, body in file.execute("SELECT id, body FROM chunks").fetchall():
            kept, *gone = unpack_versions(body)
            meta = meta._replace(id_sum=meta.id_sum - sum(version.id for version in gone))
            for version in gone:
                del values[version.key]
            thin = pack_versions([kept])
            row = (first, thin, chunk_checksum(first, thin))
            file.execute("INSERT OR REPLACE INTO chunks VALUES (?, ?, ?)", row)
    commit_meta(tmp_path, meta)
    solo = Solo(tmp_path)
    assert solo.store.sizes()["live_bytes"] > 200 * KIB
    solo.rest()
    solo.check_space(live_bytes(values))
    assert solo.store.meta() == meta
    solo.stop()
    check_content(tmp_path, values)


def commit_meta(directory: Path, meta: Meta) -> None:
    store = SqliteStateStore(directory / "state.db", meta.disk_id)
    store.commit(meta, (), ())
    store.close()


def test_sessions_that_forget_their_answers_give_their_pages_back(tmp_path: Path) -> None:
    solo = Solo(tmp_path)
    sessions = range(1, 51)
    solo.do(*[operation("open_session") for _ in sessions])
    refused = operation("delete", key=b"k", expected=1)
    for first, count in ((1, 400), (401, 1)):
        for session in sessions:
            solo.do(*[refused] * count, session=session, first=first)
        solo.rest()
        assert count == 1 or solo.store.sizes()["live_bytes"] > 150 * KIB
    solo.check_space(0)
    solo.stop()


def test_one_delete_of_all_keys_ends_the_quota(tmp_path: Path) -> None:
    """Its tombstones stay until the next revision, and here they alone exceed the quota."""
    solo = Solo(tmp_path, quota=256 * KIB)
    solo.do(*[put(b"%4000d" % number, b"") for number in range(80)])
    solo.rest()
    assert solo.is_full
    solo.do(operation("delete_range", start=b" ", end=b"9"))
    solo.rest()
    assert not solo.is_full
    solo.do(put(b"k", b"v"))
    solo.rest()
    solo.check_space(0)
    solo.stop()
    assert not solo.is_full
