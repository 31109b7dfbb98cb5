"""Receives a snapshot: the state of another node, in chunks, into a store beside the node's own.

It knows what has been received, what to ask for next, and whether the snapshot is complete. Any
other member may take over as the sender in between. If this node restarts, it verifies what is on
its disk, and continues after that.

    versions   Arrive in order, each naming the one before it of the same key. They are committed
               to disk from time to time.
    the end    Metadata (the "head") and sessions, both of one entry. The checksums in the head must
               match what was received; otherwise all of it is dropped and requested again.
"""

from dkv.counters import Counters
from dkv.entries import NO_CHECK
from dkv.errors import Fault
from dkv.kv.key_index import KeyIndex, Unfollowed, follow
from dkv.kv.leases import LeasedKeys, Leases
from dkv.kv.records import Records
from dkv.kv.sessions import Sessions
from dkv.kv.snapshot import read_head, running_check
from dkv.kv.sorted_set import SortedSet
from dkv.kv.store import SUM_MASK, Meta, Store, Stores
from dkv.kv.version import Link, link_of, unpack_versions
from dkv.limits import INT_MAX, STAGED_BYTES, ClusterLimits
from dkv.messages import AskChunk, Chunk

_NOT_A_CHUNK = (Unfollowed, ValueError, TypeError, LookupError, OverflowError)

# Needed on disk until the next commit: rows, their keys, and both again in the WAL.
_ROOM_BYTES = 3 * STAGED_BYTES


class SnapshotReceiver:
    def __init__(
        self,
        stores: Stores,
        limits: ClusterLimits,
        disk: int,
        counters: Counters,
        staged_bytes: int = STAGED_BYTES,
    ) -> None:
        self._stores, self._limits, self._disk = stores, limits, disk
        self._counters, self._staged_bytes = counters, staged_bytes
        self._begin(stores.staged())
        self._verifies = self.store is not None  # what was received before a restart

    def _begin(self, store: Store | None) -> None:
        self.store = store
        self.key_index: KeyIndex = {}
        self.keys, self.leased = SortedSet(b""), LeasedKeys()
        self.row = 0
        self._row_sum = 0
        self._check = NO_CHECK
        self._bytes = 0  # since the last commit
        self._verifies = self.waits_for_space = False
        self._forget_end()

    def _forget_end(self) -> None:
        self._head: bytes = b""
        self._copy = 0
        self.sessions: list[tuple[int, bytes]] = []

    @property
    def busy(self) -> bool:
        """Whether `step` must be called again."""
        return self._verifies

    def begin(self, base: int) -> None:
        """Start to receive a snapshot, or continue with one. If there is no store for it yet, a new
        one is created; `base` becomes part of its name."""
        if self.store is None:
            self._begin(self._stores.stage(base))

    def step(self) -> None:
        """Verify one slice of what was received before a restart. If it is damaged, drop everything
        and receive it again."""
        assert self.store is not None
        try:
            slice_ = self.store.load(self.row or -1)
            self._verifies = bool(slice_)
            self._follow(slice_)
        except (Unfollowed, Fault, self.store.errors):
            self._counters.add("snapshots_damaged")
            self.discard()

    def _follow(self, links: list[Link]) -> None:
        """Add versions to the key index and their sum. Versions that compaction deleted leave gaps
        in a key's chain; so whether any is missing shows only in the sum at the end."""
        self.row, new = follow(self.key_index, self.leased, links, self.row, INT_MAX)
        for key in new:
            self.keys.add(key)
        self._row_sum = (self._row_sum + sum([link[0] for link in links])) & SUM_MASK

    def ask(self) -> AskChunk | None:
        """The request for the next chunk; None if there is nothing to ask for, or the disk has no
        room. The leader offers the snapshot again and again, and each time the room is checked
        anew. (Nothing else checks the disk now, because the log is not written meanwhile.)"""
        if self.store is None or self._verifies:
            return None
        self.waits_for_space = not self._stores.has_room(_ROOM_BYTES)
        if self.waits_for_space:
            self._counters.add("snapshot_waits_for_space")
            return None
        return AskChunk(self.row, self._copy, len(self.sessions), self._check)

    def take(self, chunk: Chunk) -> Meta | None:
        """Add a chunk. Returns the new state's metadata once the snapshot is complete, else None.
        A late chunk, or one that was not asked for, changes nothing."""
        if self.store is None or self._verifies or chunk.row != self.row:
            return None
        again = chunk.head != self._head  # the end begins, or begins again with another entry
        if chunk.place != (0 if again else len(self.sessions)):
            return None
        parts = (chunk.row, chunk.versions, chunk.sessions, chunk.head)
        if running_check(self._check, *parts) != chunk.check:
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
            self._add(chunk.versions)
        self._check = chunk.check
        if again:
            self._forget_end()
        self._head = chunk.head
        self.sessions.extend(chunk.sessions)
        if not chunk.head:
            return None
        meta = read_head(chunk.head, self._disk)
        self._copy = meta.applied
        return None if chunk.more else self._whole(meta)

    def _add(self, packed: bytes) -> None:
        assert self.store is not None
        versions = unpack_versions(packed)
        self._follow(list(map(link_of, versions)))
        for version in versions:
            self.store.add(version)
        self._bytes += len(packed)
        if self._bytes >= self._staged_bytes:
            self._bytes = 0
            self.store.commit(Meta(self._disk), (), ())

    def _whole(self, meta: Meta) -> Meta:
        records = Records(dict(self.sessions))
        Sessions(self._limits, records, meta.sessions)  # both raise if a record cannot be read
        Leases(records)
        if (self._row_sum, records.checksum()) != (meta.row_sum, meta.remembered):
            raise ValueError("the checksums differ from those of what was received")
        return meta._replace(swept=0)

    def install(self, meta: Meta) -> Store:
        """Make the snapshot this node's state and return its store. The commit decides: after it, a
        restart uses the snapshot. (This waits for the disk, because there is nothing to do before:
        the old state lacks entries that the log no longer has.)"""
        store = self.store
        assert store is not None
        store.commit(meta, self.sessions, ())
        store.settle(wait=True)
        self._stores.adopt()
        self._begin(None)
        return store

    def discard(self) -> None:
        self._stores.discard()
        self._begin(None)
