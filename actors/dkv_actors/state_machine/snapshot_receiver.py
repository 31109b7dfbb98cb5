"""Receives a snapshot: the state of another node, in chunks, into a store beside the node's own.

It knows what has been received, what to ask for next, and whether the snapshot is complete. Any
other member may take over as the sender in between. If this node restarts, it verifies what is on
its disk, and continues after that.

    versions   Arrive in order, each naming the one before it of the same key. They are committed
               to disk from time to time.
    the end    Metadata and sessions, both of one entry. The checksums in the metadata must match
               what was received; otherwise all of it is dropped and requested again.
"""

from collections.abc import Generator, Iterator

from dkv.counters import Counters
from dkv.errors import FatalError
from dkv.kv.keys import Keys, VersionChainError
from dkv.kv.leases import Leases
from dkv.kv.records import GAPS_RECORD, Records
from dkv.kv.revision_gaps import unpack_gaps
from dkv.kv.sessions import Sessions
from dkv.kv.snapshot_format import running_checksum, unpack_meta
from dkv.kv.state import State
from dkv.kv.steps import STEP_US
from dkv.kv.store import Meta, Store, Stores
from dkv.kv.version import unpack_versions
from dkv.limits import INT_MAX, MAX_SUB_REVISIONS
from dkv.messages.address import Local
from dkv.messages.entries import NO_CHECKSUM
from dkv.messages.messages import Chunk, ChunkRequest, LogLine
from dkv_actors.state_machine.job_runner import Job, JobRunner
from dkv_actors.state_machine.state_check import load_keys

RECEIVING = "receiving a snapshot"  # the name of the job
_NOT_A_CHUNK = (VersionChainError, ValueError, TypeError, LookupError, OverflowError)
# Versions that compaction deleted leave gaps anywhere in a key's chain. So whether any is missing
# shows only in the sum at the end.
_ANY_FLOOR = INT_MAX
_DAMAGED = (
    "the state that this node was receiving failed its checks, and is received again. If this "
    "repeats, check this node's disk, and let another node lead (dkvctl leader transfer)"
)
_NO_ROOM = "this node's disk has no room for the state that it must receive: free some"


class SnapshotReceiver:
    """While the job RECEIVING runs, it ignores offers and chunks: the leader repeats its offer.
    Call `install` in a job of that name. A commit begins after every `staged_bytes`."""

    def __init__(
        self, runner: JobRunner, stores: Stores, counters: Counters, staged_bytes: int
    ) -> None:
        self._runner = runner
        self._stores = stores
        self._disk = runner.state.meta().disk_id
        self._counters = counters
        self._staged_bytes = staged_bytes
        self._begin(stores.staged())
        runner.start(RECEIVING, self._verify)

    def _begin(self, store: Store | None) -> None:
        self.store = store
        self.keys = Keys()
        self._checksum = NO_CHECKSUM
        self._bytes = 0  # since the last commit
        self.waits_for_space = False
        self._packed_meta: bytes = b""
        self._copy = 0
        self.sessions: list[tuple[int, bytes]] = []

    @property
    def last_id(self) -> int:
        """The last id that was received."""
        return self.keys.last_loaded_id

    def _verify(self, _state: State) -> Job:
        """Verify what was received before a restart. If it is damaged, it is received again."""
        if self.store is None:
            return
        try:
            yield from self._runner.charge_steps(load_keys(self.store, self.keys, _ANY_FLOOR))
        except (VersionChainError, FatalError, self.store.errors):
            self._discard_damaged()

    def accept_offer(self, base: int) -> None:
        """Start to receive a snapshot, or continue with one. If there is no store for it yet, a new
        one is created; `base` becomes part of its name."""
        if RECEIVING not in self._runner:
            if self.store is None:
                self._begin(self._stores.stage(base))
            self._runner.start(RECEIVING, self._ask)

    def _ask(self, _state: State) -> Job:
        """Begin a commit if enough was received. Then ask for the next chunk, if the disk has room.
        Each offer of the leader checks the room anew. (Nothing else checks the disk now, because
        the log is not written meanwhile.)"""
        store = self.store
        assert store is not None
        if self._bytes >= self._staged_bytes:
            yield from self._until_settled(store)
            self._bytes = 0
            store.commit(Meta(self._disk), (), ())
        # Needed until the next commit: versions, their keys, and both again in the WAL.
        has_room = self._stores.has_space_for(3 * self._staged_bytes)
        out = self._runner.out
        if has_room:
            ask = ChunkRequest(self.last_id, self._copy, len(self.sessions), self._checksum)
            out.append((Local.CONSENSUS, ask))
        else:
            self._counters.add("snapshot_waits_for_space")
            if not self.waits_for_space:
                out.append((Local.EVENT_LOOP, LogLine("warning", "snapshot_waits", _NO_ROOM)))
        self.waits_for_space = not has_room

    def receive(self, chunk: Chunk) -> Meta | None:
        """Keep a chunk. Returns the new state's metadata if the snapshot is complete; else asks for
        the next chunk. A late chunk, or one that was not asked for, changes nothing."""
        if self.store is None or chunk.version_id != self.last_id or RECEIVING in self._runner:
            return None
        again = chunk.meta != self._packed_meta  # the end begins, or begins with another entry
        if chunk.session_offset != (0 if again else len(self.sessions)):
            return None
        parts = (chunk.version_id, chunk.versions, chunk.sessions, chunk.meta)
        if running_checksum(self._checksum, *parts) != chunk.checksum:
            self._counters.add("chunks_unsound")
            return None
        before = self.last_id, len(self.sessions)
        try:
            meta = self._keep(self.store, chunk, again=again)
        except _NOT_A_CHUNK:
            self._discard_damaged()
            return None
        if meta is None and before != (self.last_id, len(self.sessions)):
            self._runner.start(RECEIVING, self._ask)
        return meta

    def _keep(self, store: Store, chunk: Chunk, *, again: bool) -> Meta | None:
        if chunk.versions:
            versions = unpack_versions(chunk.versions)
            self.keys.load(versions, _ANY_FLOOR)
            for version in versions:
                store.add(version)
            self._bytes += len(chunk.versions)
        if again:
            self._copy = 0
            self.sessions = []
        self._checksum = chunk.checksum
        self._packed_meta = chunk.meta
        self.sessions.extend(chunk.sessions)
        if not chunk.meta:
            return None
        meta = unpack_meta(chunk.meta, self._disk)
        self._copy = meta.applied_index
        return None if chunk.has_more else self._whole(meta)

    def _whole(self, meta: Meta) -> Meta:
        records = Records(dict(self.sessions))
        Sessions(self._runner.state.limits, records, meta.last_session_id)
        unpack_gaps(records.get(GAPS_RECORD))
        Leases(records)  # these raise if a record cannot be read
        if (self.keys.id_sum, records.checksum()) != (meta.id_sum, meta.record_sum):
            raise ValueError("the checksums differ from those of what was received")
        return meta._replace(purged_id=0)

    def install(self, meta: Meta) -> Generator[int, None, State]:
        """Make the snapshot this node's state and return it; `keys` must be sorted. The commit
        decides: after it, a restart uses the snapshot."""
        store = self.store
        keys = self.keys
        old = self._runner.state
        assert store is not None
        yield from self._until_settled(store)
        store.commit(meta, self.sessions, ())
        yield from self._until_settled(store)
        self._stores.adopt()
        self._begin(None)
        return State(store, old.limits, old.incarnation.bootstrap_id, keys, old.incarnation.gaps)

    def discard(self) -> None:
        self._stores.discard()
        self._begin(None)

    def discard_if_overtaken(self) -> None:
        """Give the snapshot up if the log has brought more than it has."""
        is_overtaken = self.last_id <= self._runner.state.revision * MAX_SUB_REVISIONS
        if self.store is not None and is_overtaken and RECEIVING not in self._runner:
            self.discard()

    def _discard_damaged(self) -> None:
        self._counters.add("snapshots_damaged")
        line = LogLine("warning", "snapshot_damaged", _DAMAGED)
        self._runner.out.append((Local.EVENT_LOOP, line))
        self.discard()

    def _until_settled(self, store: Store) -> Iterator[int]:
        while not store.poll_commit():
            yield self._runner.now_us + STEP_US
