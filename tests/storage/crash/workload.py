"""The process whose power is cut: a node's log and state machine, working on real files.

It runs one life of a data directory, from the start-up code to an orderly stop or a kill. It takes
the role of consensus: it tells the real log what to write, replace, promise and delete, and the
real state machine what to apply, all from a seed. Before and after each turn it writes a mark to a
file in the same folder, so that the recorder sees both in one order.

    python -m tests.storage.crash.workload FOLDER SEED LIFE (full | steady | normal)

A commit of state.db goes on while the log works. In the mode `steady` it does not, so that each run
makes the same system calls in the same order.
"""

import faulthandler
import os
import sys
from pathlib import Path
from random import Random
from threading import Event
from types import SimpleNamespace
from typing import Any

from dkv.errors import FatalError
from dkv.ids import ClusterSeed
from dkv.limits import KIB, MS
from dkv.messages.address import Instant
from dkv.messages.entries import (
    Entry,
    EntryKind,
    LogPosition,
    create_entry,
    entry_position,
    pack_batch,
    pack_bootstrapped,
    pack_request,
)
from dkv.messages.messages import (
    AdvanceBase,
    Apply,
    Durable,
    MemberAddress,
    PeerList,
    Persist,
    StateCommitted,
    Stop,
)
from dkv.protocol.ops import operation
from dkv.protocol.schema import RawOp
from dkv.raft.configuration import pack_members
from dkv.release import CURRENT_RELEASE
from dkv_actors.assembly import Plan, assemble
from dkv_actors.settings import Settings
from dkv_actors.storage.data_dir import DataDirectory
from dkv_actors.storage.log_db import CHECKPOINT_PAGES
from dkv_actors.storage.state_writer import STATE_CHECKPOINT_PAGES
from tests.storage.crash.marks import (
    Applying,
    Faulted,
    Intended,
    Kept,
    Mark,
    Promise,
    Promised,
    handed,
    pack,
)
from tests.support.requests import txn
from tests.support.stores import MemoryDiskSpace, SimDisk

NAMES = ("n1", "n2", "n3")
TURNS = 25
WAL_BYTES = 256 * KIB  # prepared at each opening; less than in a node, so that it is used up
_SMALL = (0, 60, 700, 6_000)
_ENTRY_MS = 200  # of cluster time per entry, so that leases expire
_LEASES = (1, 2, 3, 4)
_HUNG_S = 150  # before pytest times out, so that the failure shows the seed and the stacks


def plan_of(directory: Path) -> Plan:
    peer_list = PeerList(
        tuple(MemberAddress(name, f"{name}:2380", b"", f"{name}:3000") for name in NAMES)
    )
    seed = ClusterSeed(b"", "crash", NAMES)
    return Plan(Settings("n1", directory), seed, peer_list)


class Life:
    def __init__(self, directory: Path, seed: int, life: int, mode: str = "steady") -> None:
        self.rng = Random(f"{seed}/{life}")
        self.life = life
        self.now_us = 1_000_000 * (life + 1)
        self._marks = os.open(directory / "marks", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        self._directory = directory
        self._is_steady = mode == "steady"
        self._woken = Event()
        self._directory = data_directory = DataDirectory(directory, wake=self._woken.set)
        self.log_store = data_directory.log_store()
        watermark_store = data_directory.watermark_store()
        if mode == "normal":  # for the control test: as if a pragma had been forgotten
            self.log_store._db.execute("PRAGMA synchronous=NORMAL")
        self.watermark_store = watermark_store
        actors = assemble(
            plan_of(directory),
            self.log_store,
            watermark_store,
            MemoryDiskSpace(SimDisk()),
            self._stores(data_directory),
            Random(f"{seed}/disk"),
        )
        self.log_store.preallocate_wal(WAL_BYTES)
        self.log = actors.log
        self.machine = actors.machine
        self._believe()

    def _stores(self, data_directory: DataDirectory) -> Any:
        def open_table(disk: int) -> Any:
            self.table = data_directory.state_store(disk)
            return self.table

        return SimpleNamespace(state_store=open_table, staged=data_directory.staged)

    def abandon(self) -> None:
        """Close the files without an orderly end."""
        self.log_store._db.close(orderly=False)
        self.table.close(orderly=False)
        self._directory.close()
        os.close(self._marks)

    def _believe(self) -> None:
        """Continue from what the start-up code has found, and promise that."""
        hard = self.log_store.hard_state()
        watermark = self.watermark_store.read()
        meta = self.table.meta()
        assert hard is not None
        assert watermark is not None
        self.base = hard.base
        self.term = hard.term
        self.vote = hard.voted_for
        self.tail: list[Entry] = list(self.log_store.entries(self.base.index + 1, 2**62))
        self.commit = max(watermark.index, meta.applied_index, handed(self._directory / "marks"))
        self.handed = meta.applied_index
        self.durable = meta.applied_index
        self.number = 0

    # -- marks -----------------------------------------------------------------------------------
    def mark(self, mark: Mark) -> None:
        os.write(self._marks, pack(mark))

    def promise(self) -> Promise:
        last = self.last
        return Promise(last.index, last.checksum, self.term, self.vote, self.base.index)

    # -- the log ---------------------------------------------------------------------------------
    @property
    def last(self) -> LogPosition:
        return entry_position(self.tail[-1]) if self.tail else self.base

    def write(self) -> Persist:
        """Return what consensus may ask for: more entries, replaced ones, a promise, or nothing."""
        draw = self.rng.random()
        cut_from = 0
        if draw < 0.2:
            self.term += self.rng.randint(1, 2)
            self.vote = self.rng.choice((0, 7, 8))
        elif draw < 0.4 and self.last.index > self.commit:
            cut_from = self.rng.randint(self.commit + 1, self.last.index)
            del self.tail[cut_from - self.last.index - 1 :]
            self.term += 1
            self.vote = 0
        entries = tuple(self._entry() for _ in range(self.rng.choice((0, 1, 1, 2, 5))))
        self.number += 1
        return Persist(self.number, cut_from, entries, self.term, self.vote, self.commit, ())

    def _entry(self) -> Entry:
        index = self.last.index + 1
        rng = self.rng
        kind = EntryKind.COMMANDS
        payload = b""
        if index == 2:
            kind = EntryKind.INITIAL_CONFIG
            payload = pack_members((name, 7) for name in NAMES)
        elif index == 3:
            kind = EntryKind.BOOTSTRAPPED
            payload = pack_bootstrapped(CURRENT_RELEASE.level)
        elif rng.random() < 0.1:
            kind = EntryKind.EXPIRE
        else:
            payload = self._requests(index)
        self.tail.append(
            create_entry(
                self.last.checksum,
                index=index,
                term=max(self.term, 1),
                kind=int(kind),
                cluster_time_ms=index * _ENTRY_MS,
                wall_ms=rng.getrandbits(40),
                payload=payload,
            )
        )
        return self.tail[-1]

    def _requests(self, index: int) -> bytes:
        requests = tuple(self._request(index, n) for n in range(self.rng.randint(1, 4)))
        return pack_batch("n1", 1, index, requests)

    def _request(self, index: int, number: int) -> bytes:
        """One or two writes, sometimes in a session."""
        draw = self.rng.random()
        if draw < 0.1:
            return pack_request("", 0, 0, 0, (operation("open_session"),))
        session = self.rng.choice((0, 1, 2))
        first = 8 * index + 2 * number if session else 0
        ops = tuple(self._write_of_key() for _ in range(self.rng.choice((1, 1, 2))))
        return pack_request("", session, first, first, ops)

    def _write_of_key(self) -> RawOp:
        rng = self.rng
        key = b"key/%d" % rng.randrange(40)
        draw = rng.random()
        if draw < 0.2:
            return operation("delete", key=key)
        if draw < 0.23:
            return operation("compact", keep=rng.choice((0, 0, 5)))
        if draw < 0.5:
            return self._write_of_level_2(key)
        size = rng.choice(_SMALL) if rng.random() < 0.98 else 40_000
        return operation("put", key=key, value=rng.randbytes(size))

    def _write_of_level_2(self, key: bytes) -> RawOp:
        rng = self.rng
        lease = rng.choice(_LEASES)
        ttl_ms = rng.choice((2_000, 20_000))
        value = rng.randbytes(rng.choice(_SMALL))  # large ones spread a revision over chunks
        puts = [("put", each, value, None, lease) for each in (key, key + b"0")]
        grant = txn(("grant", lease, ttl_ms), *puts)
        choice = txn(
            ("add", b"sum"), ("delete", key), when=[("count", "=", 1, key)], otherwise=puts
        )
        move = ("copy", key, b"key/%d" % rng.randrange(40), True)
        ops: tuple[RawOp, ...] = (
            grant,
            grant,
            choice,
            move,
            puts[0],
            ("renew", lease),
            ("revoke", lease),
        )
        return rng.choice(ops)

    def cut(self) -> AdvanceBase | None:
        """Delete the head of the log, at most up to what state.db holds."""
        through = self.durable - self.rng.randint(0, 20)
        if through <= max(self.base.index, 1):  # the first configuration is deleted with it
            return None
        place = through - self.base.index
        self.base = entry_position(self.tail[place - 1])
        del self.tail[:place]
        return AdvanceBase(through)

    def log_turn(self, *letters: Any) -> None:
        """Run one batch, which is one transaction. Its promise is marked when `handle` has
        returned."""
        self.mark(Intended(self.promise()))
        self.log.handle(list(letters), self.instant())
        self.mark(Promised(self.promise(), *(self.watermark_store.read() or ())))

    def begin(self) -> None:
        """Promise what the last run left. This needs no write any more."""
        self.number += 1
        self.log_turn(Persist(self.number, 0, (), self.term, self.vote, self.commit, ()))

    # -- the state machine -----------------------------------------------------------------------
    def apply(self) -> None:
        self.commit = self.rng.randint(self.commit, self.last.index)
        entries = tuple(e for e in self.tail if self.handed < e.index <= self.commit)
        if entries:
            self.mark(Applying(entries))
            self.handed = self.commit
        self.machine_turn(*([Apply(entries)] if entries else []))

    def machine_turn(self, *letters: Any) -> None:
        self._await_commit()
        self._machine_turn(*letters)
        if self._is_steady and self.machine._commits.in_flight_index is not None:
            self._await_commit()
            self._machine_turn(StateCommitted())

    def _await_commit(self) -> None:
        """Wait until the commit that goes on has ended, or has failed. Only the store knows that:
        compaction may let it notice the end before the state machine asks."""
        while self.table._is_committing and self.table._writer.results.empty():
            self._woken.wait()
            self._woken.clear()

    def _machine_turn(self, *letters: Any) -> None:
        batch = list(letters)
        while True:
            out = self.machine.handle(batch, self.instant())
            for _to, msg in out:
                if isinstance(msg, Durable):
                    self.durable = msg.index
                    self.mark(Kept(msg.index))
            batch = []
            if self.machine.deadline:
                return

    # -- a life ----------------------------------------------------------------------------------
    def instant(self) -> Instant:
        return Instant(self.now_us, 0)

    def turn(self) -> None:
        self.now_us += self.rng.choice((1, 5, 50, 400)) * MS
        letters: list[Any] = [self.write() for _ in range(self.rng.randint(1, 3))]
        if self.rng.random() < 0.3:
            letters += filter(None, [self.cut()])
        self._make_tidy()
        self.log_turn(*letters)
        self.apply()
        for _ in range(3):  # compaction does one step per turn, with time in between
            self.now_us += 20 * MS
            self.machine_turn()

    def _make_tidy(self) -> None:
        """Let checkpoints come sooner. Normally they are due after thousands of pages."""
        if self.rng.random() < 0.1:
            self.log_store._dirty_pages = CHECKPOINT_PAGES + 1
        if self.rng.random() < 0.3:
            self.table._writer.dirty_pages = STATE_CHECKPOINT_PAGES + 1
        if self.rng.random() < 0.05:
            self._shrink_log()

    def _shrink_log(self) -> None:
        """Do what `shrink` does when there are hundreds of free pages."""
        db = self.log_store._db
        try:
            db.checkpoint()
            db.vacuum(4, max_wal_bytes=8 * KIB)
            db.checkpoint()
        except self.log_store.errors as error:
            raise self.log_store.to_fatal_error(error) from error

    def live(self) -> None:
        """Run to an orderly end, unless the recorder kills this process before."""
        self.begin()
        self.machine_turn()
        for _ in range(TURNS):
            self.turn()
        self.machine_turn(Stop())
        self.log.handle([Stop()], self.instant())


def main(directory: str, seed: str, life: str, mode: str) -> None:
    faulthandler.dump_traceback_later(_HUNG_S, exit=True)
    try:
        lived = Life(Path(directory), int(seed), int(life), mode)
        lived.live()
    except FatalError as fault:
        handle = os.open(Path(directory) / "marks", os.O_WRONLY | os.O_APPEND)
        os.write(handle, pack(Faulted(str(fault))))
        sys.exit(3)


if __name__ == "__main__":
    main(*sys.argv[1:])
