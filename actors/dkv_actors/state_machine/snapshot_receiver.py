"""Receives a snapshot, chunk by chunk, into a staging store next to the node's active store.

The receiver drives the transfer, so another member can take over as the sender at any time. After a
restart, the receiver verifies the staging store and resumes where that store ends.

A transfer has two phases:

1. The key versions arrive in id order, and are periodically committed to disk.
2. The metadata and the records arrive, copied as of one log entry. If the checksums in the metadata
   do not match the data, the transfer starts over.

The transfer also starts over if the sender purges history meanwhile. The receiver therefore never
holds more versions than the sender does.

To keep the node responsive, slow work such as verifying the staging store runs as a job.
"""

from collections.abc import Callable, Generator, Iterator
from functools import partial
from typing import NamedTuple

from msgspec import convert

from dkv._errors import ExitCode, FatalError
from dkv._limits import INT_MAX, MAX_SUB_REVISIONS
from dkv_actors.core.counters import Counters
from dkv_actors.core.kv.keys import Keys, VersionChainError
from dkv_actors.core.kv.leases import Leases
from dkv_actors.core.kv.long_history.floors import unpack_floors
from dkv_actors.core.kv.records import FLOORS_RECORD, GAPS_RECORD, Records
from dkv_actors.core.kv.revision_gaps import unpack_gaps
from dkv_actors.core.kv.sessions import Sessions
from dkv_actors.core.kv.snapshot_format import running_checksum, unpack_meta
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.steps import STEP_US, TURN_WORK_US
from dkv_actors.core.kv.store import Meta, RecordId, RecordKind, Store, Stores
from dkv_actors.core.kv.version import unpack_versions, version_bytes
from dkv_actors.core.limits import SPACE_AMPLIFICATION
from dkv_actors.core.messages.address import Local
from dkv_actors.core.messages.entries import NO_CHECKSUM, WINDOW_BYTES
from dkv_actors.core.messages.messages import (
    MAX_CHUNKS_IN_FLIGHT,
    Chunk,
    ChunkRequest,
    LogLine,
    StateCreated,
    Uint,
)
from dkv_actors.state_machine.job_runner import Job, JobRunner
from dkv_actors.state_machine.state_check import load_keys

RECEIVE_JOB = "receive snapshot"
_MALFORMED_CHUNK_ERRORS = (VersionChainError, ValueError, TypeError, LookupError, OverflowError)
# Each version refers to the previous version of its key, which may be absent only if it was
# compacted. The sender's compacted revision arrives last, so until then any version may be absent.
# A lost version is still detected at the end, by comparing the sum of all ids with the sender's.
_ALL_COMPACTED = INT_MAX
_CORRUPT_MESSAGE = (
    "the snapshot received from the leader failed verification; retrying the transfer. If this "
    "keeps happening, check this node's disk and change the leader with `dkvctl leader transfer`"
)
_EXPIRED_MESSAGE = (
    "the leader purged history while it was sending a snapshot; restarting the transfer. If this "
    "keeps happening, see the leader's log for the cause"
)
_NO_SPACE_MESSAGE = (
    "not enough disk space to receive a snapshot from the leader; free up space or enlarge the "
    "data volume"
)


class _QueuedChunk(NamedTuple):
    chunk: Chunk
    size: int


class SnapshotReceiver:
    """The receiving side of a snapshot transfer, which commits after every `staged_bytes`.

    The leader offers a snapshot by sending `InstallSnapshot`. While the job `RECEIVE_JOB` runs,
    chunks are queued and offers are ignored. That is safe because the leader repeats its offer,
    which resumes the transfer. `install` creates the job that takes over after the last chunk.

    Attributes:
        store: The staging store, or None if no transfer is in progress.
        keys: The indexes over the versions received so far.
        records: The id and content of each record received so far.
        waits_for_space: Whether the transfer is paused for lack of disk space.
    """

    def __init__(
        self,
        runner: JobRunner,
        stores: Stores,
        counters: Counters,
        staged_bytes: int,
        install: Callable[[Meta, State], Job],
    ) -> None:
        self._runner = runner
        self._stores = stores
        self._disk_id = runner.state.meta().disk_id
        self._counters = counters
        self._staged_bytes = staged_bytes
        self._install = install
        # Raft passes on an offer only once it has checked that this disk was not rolled back. A
        # chunk that the previous run requested must not complete a transfer before that.
        self._has_offer = False
        self._reset(stores.staged())
        runner.start(RECEIVE_JOB, self._load_staged)

    def _reset(self, store: Store | None) -> None:
        self.store = store
        self.keys = Keys()
        # The chunks that have arrived but are not stored yet, by version id and record offset.
        self._queued: dict[tuple[int, int], _QueuedChunk] = {}
        self._checksum = NO_CHECKSUM
        self._sender_purged_id = 0
        self._uncommitted_bytes = 0
        self.waits_for_space = False
        self._packed_meta: bytes = b""
        self._reset_records()

    def _reset_records(self) -> None:
        # The log index at which the sender copied the metadata and records.
        self._copy_index = 0
        self.records: list[tuple[RecordId, bytes]] = []
        # Leases are indexed as they arrive, because all of them would take too long for one turn.
        self._leases = Leases(Records({}))

    @property
    def last_id(self) -> int:
        """The id of the last version received."""
        return self.keys.last_loaded_id

    def _load_staged(self, _state: State) -> Job:
        """Verify and index a staging store from before a restart, or discard it if corrupt."""
        if self.store is None:
            return
        try:
            self._sender_purged_id = self.store.meta().purged_id
            yield from self._runner.charge_steps(load_keys(self.store, self.keys, _ALL_COMPACTED))
        except VersionChainError, FatalError:
            self._discard_corrupt()
        except self.store.errors as error:
            if self.store.to_fatal_error(error).exit_code is not ExitCode.STORAGE_FAULT:
                raise
            self._discard_corrupt()

    def accept_offer(self, base_index: int) -> None:
        """Start or resume a transfer. A new staging store is named after the offer's log index."""
        self._has_offer = True
        if RECEIVE_JOB not in self._runner:
            if self.store is None:
                self._reset(self._stores.stage(base_index))
                self._runner.outbox.append((Local.EVENT_LOOP, StateCreated()))
            self._queued.clear()
            if self._check_space():
                self._send_request(is_acknowledgement=False)

    def _check_space(self) -> bool:
        """Return whether there is disk space for more chunks.

        Free space is normally checked when log entries are written, but a transfer writes none.
        If space is short, the leader's next offer triggers another attempt.
        """
        # The next commit needs space for the versions in both the database and SQLite's WAL.
        has_space = self._stores.has_space_for(SPACE_AMPLIFICATION * self._staged_bytes)
        if not has_space:
            self._counters.add("snapshots_delayed_no_space")
            if not self.waits_for_space:
                line = LogLine(
                    severity="warning", reason="snapshot_no_space", message=_NO_SPACE_MESSAGE
                )
                self._runner.outbox.append((Local.EVENT_LOOP, line))
        self.waits_for_space = not has_space
        return has_space

    def _send_request(self, *, is_acknowledgement: bool) -> None:
        request = ChunkRequest(
            version_id=self.last_id,
            copy_index=self._copy_index,
            record_offset=len(self.records),
            checksum=self._checksum,
            is_acknowledgement=is_acknowledgement,
        )
        self._runner.outbox.append((Local.CONSENSUS, request))

    def receive(self, chunk: Chunk) -> None:
        """Queue a chunk to be stored. Stale and unsolicited chunks are ignored."""
        if self.store is None or not self._has_offer or chunk.version_id < self.last_id:
            return
        queued_bytes = sum(queued.size for queued in self._queued.values())
        if len(self._queued) < MAX_CHUNKS_IN_FLIGHT and queued_bytes < WINDOW_BYTES:
            self._queued[chunk.version_id, chunk.record_offset] = _QueuedChunk(chunk, chunk.size)
        if RECEIVE_JOB not in self._runner:
            self._runner.start(RECEIVE_JOB, self._store_queued_chunks)

    def _pop_next_chunk(self) -> Chunk | None:
        """Remove and return the chunk that continues the data, perhaps with a new copy."""
        for record_offset in (len(self.records), 0):
            if queued := self._queued.pop((self.last_id, record_offset), None):
                return queued.chunk
        return None

    def _store_queued_chunks(self, state: State) -> Job:
        """Store and acknowledge one chunk per turn, and commit whenever enough data has arrived."""
        while (store := self.store) is not None and (chunk := self._pop_next_chunk()):
            if not self._check_space():
                self._queued.clear()
                return
            old_position = self.last_id, len(self.records)
            if meta := self._verify_and_store(store, chunk):
                self._runner.start(RECEIVE_JOB, partial(self._install, meta))
                return
            if self.store is None or old_position == (self.last_id, len(self.records)):
                continue
            self._send_request(is_acknowledgement=True)
            if self._uncommitted_bytes >= self._staged_bytes:
                yield from self._wait_for_commit(store)
                self._uncommitted_bytes = 0
                store.commit(Meta(self._disk_id, purged_id=self._sender_purged_id), (), ())
            state.budget.charge(TURN_WORK_US)
            yield None

    def _verify_and_store(self, store: Store, chunk: Chunk) -> Meta | None:
        """Store a chunk unless it does not fit, and return the metadata if it was the last one."""
        # Different metadata means that the sender has made a new copy of the records.
        is_new_copy = chunk.meta != self._packed_meta
        if chunk.record_offset != (0 if is_new_copy else len(self.records)):
            return None
        parts = (chunk.version_id, chunk.versions, chunk.records, chunk.meta)
        if running_checksum(self._checksum, *parts) != chunk.checksum:
            self._counters.add("chunk_checksum_mismatches")
            return None
        if self.last_id and chunk.purged_id != self._sender_purged_id:
            line = LogLine(severity="warning", reason="snapshot_expired", message=_EXPIRED_MESSAGE)
            self._runner.outbox.append((Local.EVENT_LOOP, line))
            self.discard()
            return None
        self._sender_purged_id = chunk.purged_id
        try:
            return self._store_chunk(store, chunk, is_new_copy=is_new_copy)
        except _MALFORMED_CHUNK_ERRORS:
            self._discard_corrupt()
            return None

    def _store_chunk(self, store: Store, chunk: Chunk, *, is_new_copy: bool) -> Meta | None:
        if chunk.versions:
            versions = unpack_versions(chunk.versions)
            self.keys.load(versions, _ALL_COMPACTED)
            for version in versions:
                store.add(version)
                # A chunk can be much smaller than its rows, because it holds equal values once.
                self._uncommitted_bytes += version_bytes(version)
        if is_new_copy:
            self._reset_records()
        self._checksum = chunk.checksum
        self._packed_meta = chunk.meta
        for kind, number, packed in chunk.records:
            record_id = RecordId(kind, number)
            self.records.append((record_id, packed))
            self._leases.records.load(record_id, packed)
            if kind == RecordKind.LEASE:
                self._leases.load(number, packed)
        # These values come from another node, and will be copied into messages between this node's
        # actors. Validate them with `convert` now, so that those messages cannot fail to decode.
        convert(self.last_id, Uint)
        if not chunk.meta:
            return None
        meta = unpack_meta(chunk.meta, self._disk_id)
        convert([meta.applied_index, meta.term, meta.cluster_time_ms, meta.purged_id], list[Uint])
        convert([meta.checksum, meta.configuration], list[bytes], builtin_types=[bytes])
        self._copy_index = meta.applied_index
        return None if chunk.has_more else self._verify_complete(meta)

    def _verify_complete(self, meta: Meta) -> Meta:
        records = self._leases.records
        # Decode the records now, so that a malformed record fails the transfer and not the node.
        Sessions(self._runner.state.limits, records, meta.last_session_id)
        unpack_gaps(records.get(GAPS_RECORD))  # The revisions that restores from backups skipped.
        unpack_floors(records.get(FLOORS_RECORD), meta.compacted_revision)
        if (self.keys.id_sum, records.checksum()) != (meta.id_sum, meta.record_sum):
            raise ValueError("snapshot checksum mismatch")
        # This node has the same versions as the sender, so the sender's `purged_id` is true of it.
        return meta

    def activate(self, meta: Meta) -> Generator[int, None, State]:
        """Activate the staging store, and return its state.

        This must run within `RECEIVE_JOB`, after `keys` has been sorted. The commit is the atomic
        switch: once it is durable, a restart uses the snapshot.
        """
        store = self.store
        keys = self.keys
        leases = self._leases
        old = self._runner.state
        assert store is not None
        yield from self._wait_for_commit(store)
        store.commit(meta, self.records, ())
        yield from self._wait_for_commit(store)
        self._stores.adopt()
        self._reset(None)
        # The snapshot comes from the same cluster, so the new state keeps the old `incarnation`.
        return State(
            store,
            old.limits,
            old.incarnation.bootstrap_id,
            keys,
            old.cache.capacity_bytes,
            leases,
        )

    def discard(self) -> None:
        """Abort the transfer and delete the staging store."""
        self._stores.discard()
        self._reset(None)

    def discard_if_overtaken(self) -> None:
        """Abort the transfer if log replication has advanced the state past the received data."""
        is_overtaken = self.last_id <= self._runner.state.revision * MAX_SUB_REVISIONS
        if self.store is not None and is_overtaken and RECEIVE_JOB not in self._runner:
            self.discard()

    def _discard_corrupt(self) -> None:
        self._counters.add("snapshots_corrupt")
        line = LogLine(severity="warning", reason="snapshot_corrupt", message=_CORRUPT_MESSAGE)
        self._runner.outbox.append((Local.EVENT_LOOP, line))
        self.discard()

    def _wait_for_commit(self, store: Store) -> Iterator[int]:
        while not store.poll_commit():
            yield self._runner.now_us + STEP_US
