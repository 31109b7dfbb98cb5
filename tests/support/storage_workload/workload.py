"""The process under test: a node's log actor and state machine, running on real files.

Each run goes from startup to a clean shutdown or a kill. The workload replaces the consensus actor
and sends random messages to the other two actors. Around each turn it appends progress records,
called marks, to a file; see marks.py.

    python -m tests.support.storage_workload.workload DIRECTORY SEED RUN_NUMBER MODE

MODE is one of these values:

    concurrent   state.db and the watermark are written while the log actor works, as in a node.
    sequential   Each write is awaited, so that the order of system calls is reproducible.
    unsynced     log.db does not sync its commits. The tests must detect this deliberate bug.
"""

import faulthandler
import os
import sys
from pathlib import Path
from random import Random
from threading import Event
from types import SimpleNamespace
from typing import Any

from dkv._errors import FatalError
from dkv._ids import ClusterSeed
from dkv._limits import INT_MAX, KIB, MS
from dkv._protocol.long_history import Cut, pack_cuts
from dkv._protocol.ops import operation
from dkv._protocol.ranges import KeyRange
from dkv._protocol.schema import RawOp
from dkv._release import CURRENT_RELEASE
from dkv_actors.core.messages.address import Instant
from dkv_actors.core.messages.entries import (
    Entry,
    EntryKind,
    LogPosition,
    create_entry,
    entry_position,
    pack_bootstrapped,
)
from dkv_actors.core.messages.messages import (
    AdvanceBase,
    Apply,
    Durable,
    MemberAddress,
    PeerList,
    Persist,
    StateCommitted,
    Stop,
)
from dkv_actors.core.messages.payloads import pack_batch, pack_request
from dkv_actors.core.raft.configuration import pack_members
from dkv_actors.runtime.assembly import NodeSpec, assemble
from dkv_actors.runtime.settings import Settings
from dkv_actors.runtime.storage.data_dir import DataDirectory
from dkv_actors.runtime.storage.log_db import CHECKPOINT_PAGES
from dkv_actors.runtime.storage.state_writer import STATE_CHECKPOINT_PAGES
from tests.support.protocol.requests import txn
from tests.support.storage_workload.marks import (
    ApplyStarted,
    FatalErrorRaised,
    LogState,
    Mark,
    PersistCompleted,
    PersistStarted,
    StateDurable,
    pack,
    read_dispatched_index,
)
from tests.support.stores import MemoryDiskSpace, SimDisk

NAMES = ("n1", "n2", "n3")
TURNS = 25
# The preallocated WAL is smaller than in a real node, so that the workload outgrows it.
WAL_BYTES = 256 * KIB
_VALUE_SIZES = (0, 60, 700, 6_000)
_ENTRY_MS = 200  # Each entry's timestamp advances by this much, so that leases expire.
_LEASES = (1, 2, 3, 4)
# Shorter than pytest's timeout, so that a hang reports the seed and stack traces.
_HANG_TIMEOUT_S = 150


def build_spec(directory: Path) -> NodeSpec:
    peer_list = PeerList(
        tuple(MemberAddress(name, f"{name}:2380", f"{name}:3000") for name in NAMES)
    )
    # A `ClusterSeed` determines the cluster id: the CA key, cluster token and initial members.
    seed = ClusterSeed(b"", "crash", NAMES)
    return NodeSpec(Settings("n1", directory), seed, peer_list)


class Workload:
    """One run of a node on a data directory, driven by seeded random choices."""

    def __init__(
        self, directory: Path, seed: int, run_number: int, mode: str = "sequential"
    ) -> None:
        self.rng = Random(f"{seed}/{run_number}")
        self.now_us = 1_000_000 * (run_number + 1)
        self._marks_path = directory / "marks"
        self._marks = os.open(self._marks_path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        self._is_sequential = mode == "sequential"
        self._woken = Event()
        data_directory = DataDirectory(directory, wake=self._woken.set)
        self._directory = data_directory
        self.log_store = data_directory.log_store()
        watermark_store = data_directory.watermark_store()
        if mode == "unsynced":
            self.log_store._db.execute("PRAGMA synchronous=NORMAL")
        self.watermark_store = watermark_store
        actors = assemble(
            build_spec(directory),
            self.log_store,
            watermark_store,
            MemoryDiskSpace(SimDisk()),
            self._stores(data_directory),
            Random(f"{seed}/disk"),
        )
        self.log_store.preallocate_wal(WAL_BYTES)
        self.log = actors.log
        self.machine = actors.state_machine
        self._load_recovered_state()

    def _stores(self, data_directory: DataDirectory) -> Any:
        def open_state_store(disk_id: int) -> Any:
            self.state_store = data_directory.state_store(disk_id)
            return self.state_store

        # `staged` opens a partly received snapshot, if there is one.
        return SimpleNamespace(state_store=open_state_store, staged=data_directory.staged)

    def abandon(self) -> None:
        """Close the files without a clean shutdown."""
        self.log_store._db.close(orderly=False)
        self.state_store.close(orderly=False)
        self._directory.close()
        os.close(self._marks)

    def _load_recovered_state(self) -> None:
        """Continue from the state that the startup code has recovered."""
        hard_state = self.log_store.hard_state()
        watermark = self.watermark_store.read()
        meta = self.state_store.meta()
        assert hard_state is not None
        assert watermark is not None
        # `base` is the position of the last trimmed entry, and `tail` holds the entries after it.
        self.base = hard_state.base
        self.term = hard_state.term
        self.voted_for = hard_state.voted_for
        self.tail: list[Entry] = list(self.log_store.entries(self.base.index + 1, 2**62))
        self.commit_index = max(
            watermark.index, meta.applied_index, read_dispatched_index(self._marks_path)
        )
        # An entry is dispatched once it has been sent to the state machine.
        self.dispatched_index = meta.applied_index
        self.durable_index = meta.applied_index
        self.persist_id = 0
        self._durable_watermark = watermark

    def mark(self, mark: Mark) -> None:
        os.write(self._marks, pack(mark))

    def log_state(self) -> LogState:
        last = self.last
        return LogState(last.index, last.checksum, self.term, self.voted_for, self.base.index)

    @property
    def last(self) -> LogPosition:
        return entry_position(self.tail[-1]) if self.tail else self.base

    def random_persist(self) -> Persist:
        """Return a message that may append entries, overwrite entries or change the vote."""
        roll = self.rng.random()
        truncate_from = 0
        if roll < 0.2:
            self.term += self.rng.randint(1, 2)
            self.voted_for = self.rng.choice((0, 7, 8))
        elif roll < 0.4 and self.last.index > self.commit_index:
            truncate_from = self.rng.randint(self.commit_index + 1, self.last.index)
            del self.tail[truncate_from - self.last.index - 1 :]
            self.term += 1
            self.voted_for = 0
        entries = tuple(
            self._append_random_entry() for _ in range(self.rng.choice((0, 1, 1, 2, 5)))
        )
        self.persist_id += 1
        return Persist(
            self.persist_id,
            truncate_from,
            entries,
            self.term,
            self.voted_for,
            self.commit_index,
            (),
        )

    def _append_random_entry(self) -> Entry:
        index = self.last.index + 1
        rng = self.rng
        kind = EntryKind.COMMANDS
        payload = b""
        if index == 2:
            kind = EntryKind.INITIAL_CONFIG
            payload = pack_members((name, 7) for name in NAMES)
        elif index == 3:
            kind = EntryKind.BOOTSTRAPPED
            # This entry completes the bootstrap, and sets the feature level.
            payload = pack_bootstrapped(CURRENT_RELEASE.level)
        elif rng.random() < 0.1:
            kind = EntryKind.EXPIRE  # Expires the leases and sessions that are due.
        else:
            payload = self._random_batch(index)
        self.tail.append(
            create_entry(
                self.last.checksum,
                index=index,
                term=max(self.term, 1),
                kind=int(kind),
                cluster_time_ms=index * _ENTRY_MS,
                timestamp_ms=rng.getrandbits(40),
                payload=payload,
            )
        )
        return self.tail[-1]

    def _random_batch(self, index: int) -> bytes:
        requests = tuple(self._random_request(index, n) for n in range(self.rng.randint(1, 4)))
        return pack_batch("n1", 1, index, requests)

    def _random_request(self, index: int, number: int) -> bytes:
        """Return a request that opens a session or has one or two writes."""
        roll = self.rng.random()
        if roll < 0.1:
            return pack_request("", 0, 0, 0, (operation("open_session"),))
        session = self.rng.choice((0, 1, 2))
        sequence = 8 * index + 2 * number if session else 0
        ops = tuple(self._random_write() for _ in range(self.rng.choice((1, 1, 2))))
        return pack_request("", session, sequence, sequence, ops)

    def _random_write(self) -> RawOp:
        rng = self.rng
        key = b"key/%d" % rng.randrange(40)
        roll = rng.random()
        if roll < 0.2:
            return operation("delete", key=key)
        if roll < 0.23:
            cut = Cut(*KeyRange.under(key[:5]), rng.choice((INT_MAX, self.last.index)))
            cuts = rng.choice((b"", pack_cuts([cut]), pack_cuts([cut])))
            return operation("compact", keep=rng.choice((0, 0, 5)), cuts=cuts)
        if roll < 0.5:
            return self._random_txn_or_lease_write(key)
        size = rng.choice(_VALUE_SIZES) if rng.random() < 0.98 else 40_000
        return operation("put", key=key, value=rng.randbytes(size))

    def _random_txn_or_lease_write(self, key: bytes) -> RawOp:
        rng = self.rng
        lease = rng.choice(_LEASES)
        ttl_ms = rng.choice((2_000, 20_000))
        # Large values spread a revision over several rows of state.db.
        value = rng.randbytes(rng.choice(_VALUE_SIZES))
        puts = [("put", put_key, value, None, lease) for put_key in (key, key + b"0")]
        grant = txn(("lease_grant", lease, ttl_ms), *puts)
        conditional_txn = txn(
            ("add", b"sum"), ("delete", key), when=[("count", "=", 1, key)], otherwise=puts
        )
        move = ("copy", key, b"key/%d" % rng.randrange(40), True)
        ops: tuple[RawOp, ...] = (
            grant,
            grant,
            conditional_txn,
            move,
            puts[0],
            ("lease_renew", lease),
            ("lease_revoke", lease),
        )
        return rng.choice(ops)

    def random_trim(self) -> AdvanceBase | None:
        """Return a message that trims the log, at most up to what is durable in state.db."""
        through = self.durable_index - self.rng.randint(0, 20)
        # The first trim must include the initial configuration at index 2.
        if through <= max(self.base.index, 1):
            return None
        count = through - self.base.index
        self.base = entry_position(self.tail[count - 1])
        del self.tail[:count]
        return AdvanceBase(through)

    def log_turn(self, *messages: Any) -> None:
        """Let the log actor persist one batch, with a mark before and after."""
        self.mark(PersistStarted(self.log_state()))
        self.log.handle(list(messages), self.instant())
        if self._is_sequential or not self.watermark_store.is_writing():
            self._durable_watermark = self.watermark_store.read()
        self.mark(PersistCompleted(self.log_state(), self._durable_watermark))

    def acknowledge_recovered_log(self) -> None:
        """Acknowledge what the previous run left in the log, without writing anything new."""
        self.persist_id += 1
        self.log_turn(
            Persist(self.persist_id, 0, (), self.term, self.voted_for, self.commit_index, ())
        )

    def apply(self) -> None:
        self.commit_index = self.rng.randint(self.commit_index, self.last.index)
        entries = tuple(
            e for e in self.tail if self.dispatched_index < e.index <= self.commit_index
        )
        if entries:
            self.mark(ApplyStarted(entries))
            self.dispatched_index = self.commit_index
        self.machine_turn(*([Apply(entries)] if entries else []))

    def machine_turn(self, *messages: Any) -> None:
        self._await_commit()
        self._machine_turn(*messages)
        if self._is_sequential and self.machine._commits.in_flight_index is not None:
            self._await_commit()
            self._machine_turn(StateCommitted())

    def _await_commit(self) -> None:
        """Wait until the background commit has completed or failed.

        This checks the store rather than the state machine, because compaction may already have
        consumed the commit's result.
        """
        while self.state_store._is_committing and self.state_store._writer.results.empty():
            self._woken.wait()
            self._woken.clear()

    def _machine_turn(self, *messages: Any) -> None:
        batch = list(messages)
        while True:
            outbox = self.machine.handle(batch, self.instant())
            for _to, msg in outbox:
                if isinstance(msg, Durable):
                    self.durable_index = msg.index
                    self.mark(StateDurable(msg.index))
            batch = []
            # A deadline of 0 means that the actor has more work to do immediately.
            if self.machine.deadline:
                return

    def instant(self) -> Instant:
        return Instant(self.now_us, 0)

    def turn(self) -> None:
        self.now_us += self.rng.choice((1, 5, 50, 400)) * MS
        messages: list[Any] = [self.random_persist() for _ in range(self.rng.randint(1, 3))]
        if self.rng.random() < 0.3:
            messages += filter(None, [self.random_trim()])
        self._trigger_maintenance()
        self.log_turn(*messages)
        self.apply()
        for _ in range(3):  # Compaction runs one step per turn and pauses between steps.
            self.now_us += 20 * MS
            self.machine_turn()

    def _trigger_maintenance(self) -> None:
        """Trigger checkpoints early. Normally they only happen after thousands of pages."""
        if self.rng.random() < 0.1:
            self.log_store._dirty_pages = CHECKPOINT_PAGES + 1
        if self.rng.random() < 0.3:
            self.state_store._writer.dirty_pages = STATE_CHECKPOINT_PAGES + 1
        if self.rng.random() < 0.05:
            self._shrink_log()

    def _shrink_log(self) -> None:
        """Vacuum log.db, as the store does when it has hundreds of free pages."""
        db = self.log_store._db
        try:
            db.checkpoint()
            db.vacuum(4, max_wal_bytes=8 * KIB)
            db.checkpoint()
        except self.log_store.errors as error:
            raise self.log_store.to_fatal_error(error) from error

    def run(self) -> None:
        """Run until a clean shutdown, unless the crash test kills the process first."""
        self.acknowledge_recovered_log()
        self.machine_turn()
        for _ in range(TURNS):
            self.turn()
        self.machine_turn(Stop())
        self.log.handle([Stop()], self.instant())


def main(directory: str, seed: str, run_number: str, mode: str) -> None:
    faulthandler.dump_traceback_later(_HANG_TIMEOUT_S, exit=True)
    try:
        workload = Workload(Path(directory), int(seed), int(run_number), mode)
        workload.run()
    except FatalError as error:
        handle = os.open(Path(directory) / "marks", os.O_WRONLY | os.O_APPEND)
        os.write(handle, pack(FatalErrorRaised(str(error))))
        sys.exit(3)


if __name__ == "__main__":
    main(*sys.argv[1:])
