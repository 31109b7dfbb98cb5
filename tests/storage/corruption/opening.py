"""Starts a node on a damaged directory, and checks what it serves or why it refuses.

It uses the real start-up code, the real state machine's reads, and the leader's match index. If
everything is equally old, or only entries are missing that the watermark does not know yet, the
files fit each other. No start can notice that, but the first letter of a leader does.
"""

import shutil
from contextlib import ExitStack
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

from dkv.errors import FatalError, Misconfigured
from dkv.kv.compaction import compact
from dkv.kv.store import Store
from dkv.kv.version import Version
from dkv.limits import NEVER_US
from dkv.messages.address import Instant, Local, Peer
from dkv.messages.entries import NO_CERTIFICATE, Entry, entry_position
from dkv.messages.messages import Apply, ClientRead, DeclareDataLost, Heartbeat, Read, ReadResponse
from dkv.packing import pack, unpack_fast
from dkv.protocol.ops import operation
from dkv.raft import handlers
from dkv.raft.core import Raft
from dkv.raft.settings import RaftSettings
from dkv_actors.assembly import assemble
from dkv_actors.storage import start_checks
from dkv_actors.storage.data_dir import DataDirectory
from dkv_actors.storage.state_db import SqliteStateStore
from tests.storage.corruption.origin import Files, Origin, write
from tests.storage.crash.history import alive
from tests.storage.crash.marks import Promise
from tests.storage.crash.workload import plan_of
from tests.support.replica import SteppedRead
from tests.support.stores import MemoryDiskSpace, SimDisk

STARTED = "started"
REFUSED = "refused"
REFUSED_BY_MATCH = "refused by the leader's match"
_NOW = Instant(1_000_000, 0)
READS = (
    *(pack((operation("get", key=b"key/%d" % n),)) for n in range(41)),
    pack((operation("list"),)),
    pack((operation("list", start=b"key/1", end=b"key/2", keys_only=True),)),
    pack((operation("leases"),)),
    *(pack((operation("history", key=b"key/%d" % n),)) for n in range(3)),
)


class Wrong(Exception):
    """The node served a wrong value, or forgot a promise and nobody noticed."""


def verdict(place: Path, origin: Origin, files: Files) -> tuple[str, str]:
    """Return how the start went, and what the node said. Raises `Wrong` if the node failed the
    test."""
    directory = place / "damaged"
    directory.mkdir()
    write(directory, files)
    try:
        with ExitStack() as open_files:
            vouched = files.get("watermark") == origin.files["watermark"]
            return _judge(directory, origin, open_files, vouched=vouched)
    finally:
        shutil.rmtree(directory)


def _judge(
    directory: Path, origin: Origin, open_files: ExitStack, *, vouched: bool
) -> tuple[str, str]:
    try:
        node = Node(directory, open_files)
        node.serve(origin)
        node.run_compaction(origin)
    except (FatalError, Misconfigured) as fault:
        return REFUSED, f"{fault.exit_code.name}: {fault}"
    short = node.compare_promise(origin)
    if short:
        if vouched:
            node.compare_watermark_store(origin)
        return REFUSED_BY_MATCH, node.hear_of(origin, short)
    node.compare_state(origin)
    return STARTED, ""


class Node:
    def __init__(self, directory: Path, open_files: ExitStack) -> None:
        data_directory = DataDirectory(directory)
        open_files.callback(data_directory.close)
        self.log_store = data_directory.log_store()
        open_files.callback(self.log_store._db.close, orderly=False)
        self.watermark_store = data_directory.watermark_store()
        open_files.callback(self.watermark_store.close)
        self._directory = data_directory
        self._open_files = open_files
        margin = MemoryDiskSpace(SimDisk())
        self.actors = assemble(
            plan_of(directory),
            self.log_store,
            self.watermark_store,
            margin,
            self._stores(),
            Random(1),
        )

    def _stores(self) -> Any:
        return SimpleNamespace(state_store=self._open_table, staged=self._directory.staged)

    def _open_table(self, disk: int) -> SqliteStateStore:
        self.table = self._directory.state_store(disk)
        self._open_files.callback(self.table.close, orderly=False)
        return self.table

    def _rows(self) -> list[Entry]:
        return list(self.log_store.entries(0, 2**62))

    # -- what it serves ----------------------------------------------------------------------------
    def serve(self, origin: Origin) -> None:
        """Apply all committed entries of the log, and read everything."""
        applied = self.actors.machine._runner.state.applied_index
        entries = [e for e in self._rows() if applied < e.index <= origin.handed]
        reached = entries[-1].index if entries else applied
        asked: list[Any] = [Apply(tuple(entries))] if entries else []
        self.read(origin, reached, *asked)

    def read(
        self, origin: Origin, reached: int, *letters: Any, reads: tuple[bytes, ...] = READS
    ) -> None:
        """Compare the answers at entry `reached` with those of the model."""
        batch = [
            *letters,
            Read(
                1, reached, tuple(ClientRead(b"", NEVER_US, read, NO_CERTIFICATE) for read in reads)
            ),
        ]
        while batch or self.actors.machine.deadline == 0:
            out = self.actors.machine.handle(batch, _NOW)
            for _to, msg in out:
                if isinstance(msg, ReadResponse) and reached >= origin.handed:
                    self._compare_answer(origin, msg, reads)
            batch = []

    @staticmethod
    def _compare_answer(origin: Origin, found: ReadResponse, reads: tuple[bytes, ...]) -> None:
        for position, answer in zip(found.indexes, found.responses, strict=True):
            reading = SteppedRead(
                origin.history.model, unpack_fast(reads[position], use_list=False)
            )
            expected = next(x for x in iter(reading.step, 0) if x is not None)
            if answer != expected:
                raise Wrong(f"read {position}: {answer!r:.300}, not {expected!r:.300}")

    def run_compaction(self, origin: Origin) -> None:
        """Finish compaction in both, because nobody promises how far it has come."""
        for state in (self.actors.machine._runner.state, origin.history.model):
            try:
                sum(compact(state))
            except state.store.errors as error:  # as the state machine does
                raise state.store.to_fatal_error(error) from error

    def compare_state(self, origin: Origin) -> None:
        state = self.actors.machine._runner.state
        model = origin.history.model
        if state.meta()._replace(disk_id=1) != model.meta():
            raise Wrong(f"the state says {state.meta()}, and should say {model.meta()}")
        found = _sessions(state)
        expected = _sessions(model)
        if found != expected:
            raise Wrong(f"sessions {found!r:.300}, and they should be {expected!r:.300}")
        index = dict(model.key_index.items())
        if dict(state.key_index.items()) != index:
            raise Wrong("a key's newest version is another than was written")
        if alive(state) != alive(model):
            raise Wrong("the leases or their keys are others than were written")
        if sorted([*state.keys.live.iter_from(b""), *state.keys.deleted.iter_from(b"")]) != sorted(
            index
        ):
            raise Wrong("the keys are not in order, or not all there")
        self.compare_versions(origin)

    def compare_versions(self, origin: Origin) -> None:
        """Compare all versions of all keys, not only what clients can read now."""
        if _versions(self.table) != _versions(origin.history.model.store):
            raise Wrong("versions are missing, or others than were written")

    # -- what it had promised ----------------------------------------------------------------------
    def compare_promise(self, origin: Origin) -> str:
        """Return what the log lacks of its promises, or an empty text."""
        promised = origin.history.promised
        assert promised is not None
        hard = self.log_store.hard_state()
        rows = self._rows()
        assert hard is not None
        last = entry_position(rows[-1]) if rows else hard.base
        found = Promise(last.index, last.checksum, hard.term, hard.voted_for, hard.base.index)
        return "" if found == promised else f"{found}, and {promised} was promised"

    def compare_watermark_store(self, origin: Origin) -> None:
        """Check that the start would notice any loss that the watermark knows of."""
        seen = origin.history.watermark
        hard = self.log_store.hard_state()
        rows = self._rows()
        assert hard is not None
        last = rows[-1].index if rows else hard.base.index
        if last < seen.index or hard.term < seen.current_term:
            raise Wrong(f"started with entry {last} and {hard.term}, and the watermark says {seen}")

    def hear_of(self, origin: Origin, short: str) -> str:
        """Let the leader to which it had promised send its next heartbeat. Returns the node's
        words."""
        promised = origin.history.promised
        assert promised is not None
        start = start_checks.verify(self.log_store, self.watermark_store, self.table.meta()).start
        leader = Peer("n2", 7, 102)
        raft = Raft(start, 101, RaftSettings(), Random(1))
        raft.peers = {"n2": leader}
        raft.start()
        heartbeat = Heartbeat(promised.term, 1, 0, match_index=promised.index, min_match_index=0)
        handlers.receive(raft, leader, heartbeat)
        letters = [x for to, x in raft.outbox if to == Local.LOG and isinstance(x, DeclareDataLost)]
        if not letters:
            raise Wrong(f"the log has {short}, and the leader's match does not tell")
        try:
            self.actors.log.handle(letters, _NOW)
        except FatalError as fault:
            return f"{fault.exit_code.name}: {fault}"
        raise Wrong("a log that was declared lost continues")


def _versions(store: Store) -> list[Version]:
    found: list[Version] = []
    while slice_ := store.scan(found[-1].id if found else -1):
        found += slice_
    return found


def _sessions(state: Any) -> dict[int, bytes]:
    return {number: s.pack() for number, s in state.sessions._sessions.items()}
