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

from dkv.actors.machine.runner import Runner
from dkv.actors.machine.startup_check import load_keys
from dkv.counters import Counters
from dkv.errors import Fault
from dkv.kv.key_index import Unfollowed
from dkv.kv.keys import Keys
from dkv.kv.leases import Leases
from dkv.kv.records import Records
from dkv.kv.sessions import Sessions
from dkv.kv.snapshot_format import read_meta, running_checksum
from dkv.kv.state import State
from dkv.kv.steps import STEP_SIZES, STEP_US, Steps
from dkv.kv.store import Meta, Store, Stores
from dkv.kv.version import link_of, unpack_versions
from dkv.letters.entries import NO_CHECK
from dkv.letters.messages import AskChunk, Chunk
from dkv.limits import INT_MAX, ClusterLimits

_NOT_A_CHUNK = (Unfollowed, ValueError, TypeError, LookupError, OverflowError)
# Versions that compaction deleted leave gaps anywhere in a key's chain. So whether any is missing
# shows only in the sum at the end.
_ANY_FLOOR = INT_MAX


class SnapshotReceiver:
    """Nothing else may be called while `verify`, `save` or `install` has steps left."""

    def __init__(
        self,
        stores: Stores,
        limits: ClusterLimits,
        disk: int,
        counters: Counters,
        staged_bytes: int = STEP_SIZES.staged_bytes,
    ) -> None:
        self._stores, self._limits, self._disk = stores, limits, disk
        self._counters, self._staged_bytes = counters, staged_bytes
        self._begin(stores.staged())

    def _begin(self, store: Store | None) -> None:
        self.store = store
        self.keys = Keys()
        self._checksum = NO_CHECK
        self._bytes = 0  # since the last commit
        self.waits_for_space = False
        self._forget_end()

    def _forget_end(self) -> None:
        self._packed_meta: bytes = b""
        self._copy = 0
        self.sessions: list[tuple[int, bytes]] = []

    @property
    def last_id(self) -> int:
        """The last id that was received."""
        return self.keys.followed

    def begin(self, base: int) -> None:
        """Start to receive a snapshot, or continue with one. If there is no store for it yet, a new
        one is created; `base` becomes part of its name."""
        if self.store is None:
            self._begin(self._stores.stage(base))

    def verify(self) -> Steps[None]:
        """Verify what was received before a restart. If it is damaged, it is received again."""
        if self.store is None:
            return
        try:
            yield from load_keys(self.store, self.keys, _ANY_FLOOR)
        except (Unfollowed, Fault, self.store.errors):
            self._counters.add("snapshots_damaged")
            self.discard()

    def ask(self) -> AskChunk | None:
        """The request for the next chunk; None if there is nothing to ask for, or the disk has no
        room. The leader offers the snapshot again and again, and each time the room is checked
        anew. (Nothing else checks the disk now, because the log is not written meanwhile.)"""
        if self.store is None:
            return None
        # Needed until the next commit: versions, their keys, and both again in the WAL.
        self.waits_for_space = not self._stores.has_room(3 * self._staged_bytes)
        if self.waits_for_space:
            self._counters.add("snapshot_waits_for_space")
            return None
        return AskChunk(self.last_id, self._copy, len(self.sessions), self._checksum)

    def add(self, chunk: Chunk) -> Meta | None:
        """Add a chunk. Returns the new state's metadata once the snapshot is complete, else None.
        A late chunk, or one that was not asked for, changes nothing."""
        if self.store is None or chunk.row != self.last_id:
            return None
        again = chunk.head != self._packed_meta  # the end begins, or begins with another entry
        if chunk.place != (0 if again else len(self.sessions)):
            return None
        parts = (chunk.row, chunk.versions, chunk.sessions, chunk.head)
        if running_checksum(self._checksum, *parts) != chunk.check:
            self._counters.add("chunks_unsound")
            return None
        try:
            return self._keep(chunk, again=again)
        except _NOT_A_CHUNK:
            self._counters.add("snapshots_damaged")
            self.discard()
            return None

    def _keep(self, chunk: Chunk, *, again: bool) -> Meta | None:
        if chunk.versions:
            self._add_versions(chunk.versions)
        self._checksum = chunk.check
        if again:
            self._forget_end()
        self._packed_meta = chunk.head
        self.sessions.extend(chunk.sessions)
        if not chunk.head:
            return None
        meta = read_meta(chunk.head, self._disk)
        self._copy = meta.applied
        return None if chunk.more else self._whole(meta)

    def _add_versions(self, packed: bytes) -> None:
        assert self.store is not None
        versions = unpack_versions(packed)
        self.keys.follow(list(map(link_of, versions)), _ANY_FLOOR)
        for version in versions:
            self.store.add(version)
        self._bytes += len(packed)

    def save(self, runner: Runner) -> Iterator[int]:
        """Begin a commit if enough was received, after the one before has ended."""
        if self.store is not None and self._bytes >= self._staged_bytes:
            yield from _until_settled(self.store, runner)
            self._bytes = 0
            self.store.commit(Meta(self._disk), (), ())

    def _whole(self, meta: Meta) -> Meta:
        records = Records(dict(self.sessions))
        Sessions(self._limits, records, meta.sessions)  # both raise if a record cannot be read
        Leases(records)
        if (self.keys.row_sum, records.checksum()) != (meta.row_sum, meta.record_sum):
            raise ValueError("the checksums differ from those of what was received")
        return meta._replace(swept=0)

    def install(self, meta: Meta, runner: Runner) -> Generator[int, None, State]:
        """Make the snapshot this node's state and return it; `keys` must be sorted. The commit
        decides: after it, a restart uses the snapshot."""
        store, keys = self.store, self.keys
        assert store is not None
        yield from _until_settled(store, runner)
        store.commit(meta, self.sessions, ())
        yield from _until_settled(store, runner)
        self._stores.adopt()
        self._begin(None)
        return State(store, self._limits, runner.state.incarnation.founded, keys)

    def discard(self) -> None:
        self._stores.discard()
        self._begin(None)


def _until_settled(store: Store, runner: Runner) -> Iterator[int]:
    while not store.settle():
        yield runner.now_us + STEP_US
