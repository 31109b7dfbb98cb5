"""A replica's state as of one log entry: keys, sessions, leases and permissions.

`apply.py` decides what an entry does, and calls the transition methods here, which keep the store,
the indexes and the state hash consistent. Other modules read the attributes of `State` but never
assign them. Methods return only immutable values, so a read cannot modify the state by accident.
"""

from collections import deque
from collections.abc import Iterable
from itertools import islice
from typing import NamedTuple
from zlib import crc32

from msgspec import Struct

from dkv._errors import Code, ExitCode, FatalError
from dkv._limits import INT_MAX, KIB, MAX_SUB_REVISIONS
from dkv._protocol import ops
from dkv._protocol.errors import InvalidRequestError
from dkv._protocol.long_history import Cut
from dkv._protocol.results import LockQueueResult
from dkv._protocol.schema import Operation
from dkv._protocol.txn import TxnBody
from dkv._protocol.validation import Validator
from dkv._release import BOOTSTRAP_LEVEL
from dkv_actors.core.kv.access import Access, Denial, Permissions, unpack_access
from dkv_actors.core.kv.cache import VersionCache
from dkv_actors.core.kv.incarnation import Incarnation
from dkv_actors.core.kv.key_index import ABSENT, mod_revision, pack_latest, unpack_latest
from dkv_actors.core.kv.keys import Keys
from dkv_actors.core.kv.leases import NO_OWNER, LeaseRecord, Leases
from dkv_actors.core.kv.long_history.floors import Floors, unpack_floors
from dkv_actors.core.kv.long_history.kept import Kept
from dkv_actors.core.kv.records import (
    ACCESS_RECORD,
    FLOORS_RECORD,
    GAPS_RECORD,
    NONCE_RECORD,
    TERMS_RECORD,
    Records,
)
from dkv_actors.core.kv.response import OperationRejectedError
from dkv_actors.core.kv.revision_gaps import RevisionGaps, unpack_gaps
from dkv_actors.core.kv.sessions import Sessions
from dkv_actors.core.kv.steps import OPERATION_US, WorkBudget
from dkv_actors.core.kv.store import SUM_MASK, Meta, Store
from dkv_actors.core.kv.terms import RecentTerms
from dkv_actors.core.kv.usage import HistorySize
from dkv_actors.core.kv.version import Version, id_at, last_compacted_id, last_id_in, version_hash
from dkv_actors.core.limits import INITIAL_REVISION, READ_CACHE_BYTES, StateLimits
from dkv_actors.core.messages.entries import Entry
from dkv_actors.core.messages.payloads import Caller

MAX_RECENT_HASHES = 4_096
_MAX_REPORTED_HASHES = 8


class ChangedKey(Struct, frozen=True, gc=False):
    """A put or delete, reduced to what is needed to match it against watches."""

    version_id: int
    key: bytes


class PurgeRound(NamedTuple):
    """The progress of a replica's latest round of purging.

    Attributes:
        through_id: The values that writes after this id have replaced are all still stored.
        position: The id that the round has reached. Every deletion changes it, and each round
            starts again at its lowest garbage. Between rounds it equals `State.purged_id`.
        earlier_through_id: The `through_id` of the rounds before this one.
        highest_id: The highest `position` of any round.
    """

    through_id: int
    position: int
    earlier_through_id: int = 0
    highest_id: int = 0


class State:
    """The content of a store, including the entries applied since its last commit.

    Attributes that are not listed here mirror `Meta`, the metadata stored with each commit.

    Attributes:
        store: The storage for versions and records.
        limits: The constants that all replicas share.
        keys: The in-memory key indexes. `key_index` and `leased_keys` are shortcuts into them.
        is_loaded: Whether `keys` is complete. Until then, nothing may be applied or read.
        incarnation: The cluster's id and nonce, and its revision gaps.
        records: The serialized form of `incarnation`, `access`, `sessions` and `leases`.
        validator: Validates operations at the cluster's current feature level.
        cluster_time_ms: A monotonic clock that leaders record in entries, as of the latest entry.
        begins_term: Whether the most recent entry is the first of its term.
        compacted_id: The highest version id in the compacted revision.
        long_history: Its floors, or None if every key's floor is the compacted revision.
        checksum: The checksum of the last applied entry.
        state_hash: A running hash of all changes and responses, compared between replicas.
        id_sum: The sum of all stored version ids. It is recomputed at startup, and a mismatch shows
            that the store has lost versions.
        purge_round: The progress of the latest round of purging.
        recent_hashes: The state hash after each recent entry, oldest first. Not persisted.
        recorded_changes: The changes that watches have yet to process, or None if not recording.
        budget: The estimated CPU time spent on this state, in microseconds. Long work uses it to
            decide when to pause.
        cache: Reads versions from the store, and keeps the recent ones.
    """

    def __init__(
        self,
        store: Store,
        limits: StateLimits,
        bootstrap_id: bytes = b"",
        keys: Keys | None = None,
        cache_bytes: int = READ_CACHE_BYTES,
        leases: Leases | None = None,
    ) -> None:
        """Load the metadata and records of a store.

        Args:
            store: An open store.
            limits: The constants that all replicas share.
            bootstrap_id: The cluster id that is derived from the bootstrap settings.
            keys: The store's key indexes, if they are already built. Otherwise, unless the store
                is empty, the caller must run `state_check.load_state` before using the state.
            cache_bytes: The capacity of `cache`.
            leases: The store's leases, if they and all its other records are already loaded.

        Raises:
            FatalError: The stored records are corrupt.
        """
        # Keep this class below 30 attributes. Beyond that, CPython's attribute access is slower.
        meta = store.meta()
        self.store = store
        self.limits = limits
        self.keys = keys or Keys()
        self.key_index = self.keys.index
        self.leased_keys = self.keys.leased
        self.is_loaded = False

        self.applied_index = meta.applied_index
        self.term = meta.term
        self.begins_term = False
        self.checksum = meta.checksum
        self.cluster_time_ms = meta.cluster_time_ms
        self.revision = meta.revision
        self.compacted_id = last_compacted_id(meta.compacted_revision)
        self.state_hash = meta.state_hash
        self.validator = Validator(limits.requests, meta.feature_level)

        self.records = leases.records if leases else _read_records(store)
        gaps = unpack_gaps(self.records.get(GAPS_RECORD))
        self.incarnation = Incarnation(bootstrap_id, self.records.get(NONCE_RECORD), gaps)
        self.access = unpack_access(self.records.get(ACCESS_RECORD))
        floors = self.records.get(FLOORS_RECORD) if self.can_keep_history else b""
        self.long_history = unpack_floors(floors, meta.compacted_revision)
        self.sessions = Sessions(limits, self.records, meta.last_session_id)
        self.leases = leases or Leases(self.records)

        # The remaining attributes may differ between replicas.
        self.id_sum = meta.id_sum
        self.purge_round = PurgeRound(meta.purged_id, meta.purged_id, highest_id=meta.purged_id)
        self.recent_hashes = deque((meta.state_hash,), maxlen=MAX_RECENT_HASHES)
        self.recorded_changes: list[ChangedKey] | None = None
        self.budget = WorkBudget()
        self.cache = VersionCache(store, self.budget, cache_bytes)
        self._committed_meta = meta
        self._reported_hash_by_index: dict[int, int] = {}
        if keys is not None or not meta.applied_index:
            self.mark_loaded()

    def mark_loaded(self) -> None:
        """Record that `keys` has been filled from the store."""
        self.is_loaded = True
        self.keys.usage.mark_compacted(self.compacted_id)
        # What earlier rounds have spared is found by passing over it again.
        if not self._has_spared_versions():
            self.keys.usage.mark_purged(self.purged_id)
        # A round may have been interrupted. It is not stored, but the values that it purged show.
        through_id = max(self.purged_id, min(self.keys.last_unlinked_id, self.compacted_id))
        self.purge_round = self.purge_round._replace(
            through_id=through_id, earlier_through_id=through_id
        )
        self.leased_keys.find_orphans(self.leases.by_id)

    def _has_spared_versions(self) -> bool:
        """Return whether history up to `purged_id` is stored, but for one revision's tombstones."""
        usage, deletions = self.keys.usage, self.keys.deletions
        stored = usage.total_versions - usage.history_after(self.purged_id).versions
        before_id = last_id_in(self.purged_id // MAX_SUB_REVISIONS - 1)
        return stored > deletions.count_after(before_id) - deletions.count_after(self.purged_id)

    # -- queries ---------------------------------------------------------------------------------
    @property
    def feature_level(self) -> int:
        """The cluster's feature level at the current log position."""
        return self.validator.level

    @property
    def is_bootstrapped(self) -> bool:
        """Whether the log entry that completes the cluster's bootstrap has been applied.

        That entry makes `incarnation` final, and raises the feature level from its initial value.
        """
        return self.feature_level > BOOTSTRAP_LEVEL

    @property
    def can_keep_keys(self) -> bool:
        """Whether leases may keep their keys. A restore may bring such leases to any level."""
        return not BOOTSTRAP_LEVEL < self.feature_level < ops.Take.kind.level

    @property
    def can_keep_history(self) -> bool:
        """Whether there may be a long history. A restore may bring one to any level."""
        return not BOOTSTRAP_LEVEL < self.feature_level < ops.Changes.kind.level

    @property
    def compacted_revision(self) -> int:
        """The oldest revision at which all keys can be read, or 0 if nothing is compacted."""
        return self.compacted_id // MAX_SUB_REVISIONS

    @property
    def floors(self) -> Floors:
        """The oldest revision at which each key can be read, with or without a long history."""
        return self.long_history or Floors.level(self.compacted_revision)

    def floor_id(self, key: bytes) -> int:
        """Return what `compacted_id` is to the store, for one key with its long history."""
        floors = self.long_history
        return self.compacted_id if floors is None else last_compacted_id(floors.at(key))

    @property
    def is_revision_provisional(self) -> bool:
        """Whether this is a restored state whose revision has yet to jump."""
        return not self.is_bootstrapped and self.incarnation.gaps.is_lost(self.revision)

    @property
    def last_id(self) -> int:
        """The highest possible version id in the current revision."""
        return last_id_in(self.revision)

    @property
    def recent_terms(self) -> RecentTerms:
        """The terms of the most recently applied entries."""
        return RecentTerms(self.records.get(TERMS_RECORD))

    def check_nonce(self, nonce: object) -> None:
        """Raise `InvalidRequestError` unless the nonce from a page token is this cluster's."""
        if nonce == self.incarnation.nonce:
            return
        if not self.is_bootstrapped:
            raise InvalidRequestError(
                Code.FUTURE_REVISION,
                "cannot use the page token yet: this node is still bootstrapping (at revision "
                f"{self.revision})",
            )
        raise InvalidRequestError(
            Code.COMPACTED,
            "page token is from a different cluster or from before a restore; start again "
            "from the first page",
        )

    def check_access(self, caller: Caller, op: Operation | TxnBody) -> Denial | None:
        """Return why the caller is denied an operation, or None if it is permitted."""
        return self.access.check(caller, op, self.may_use_lease)

    def keeps_keys(self, lease: int) -> bool:
        """Return whether a lease exists, and its end detaches its keys."""
        record = self.leases.by_id.get(lease)
        return record is not None and record.keeps_keys and self.can_keep_keys

    def may_use_lease(self, name: str, permissions: Permissions, lease: int) -> bool:
        """Return whether a writer other than an admin may renew, revoke or attach to a lease.

        As in etcd, it takes write permission for all its keys. An empty lease is only its owner's.
        """
        record = self.leases.by_id.get(lease)
        if record is None:
            return True
        if record.owner not in (name, NO_OWNER) and not self.leased_keys.count(lease):
            return False
        return permissions.writes_all or self._may_write_leased_keys(permissions, lease)

    def _may_write_leased_keys(self, permissions: Permissions, lease: int) -> bool:
        # Visit one key per granted range, so that renewing a large lease is cheap.
        start = b""
        while key := next(self.leased_keys.iter_from(lease, start), b""):
            self.budget.charge(OPERATION_US)
            if not permissions.covers(key, key + b"\0", write=True):
                return False
            start = permissions.next_bound(key, write=True)
            if not start:
                break
        return True

    def check_revision(self, key: bytes, expected: int | None) -> int:
        """Return a key's modification revision, or 0 if the key does not exist.

        Raises:
            OperationRejectedError: `expected` is given and differs from that revision.
        """
        revision = mod_revision(self.key_index.get(key))
        if expected is not None and expected != revision:
            raise OperationRejectedError(Code.CONDITION_FAILED, revision)
        return revision

    def version(self, version_id: int) -> Version:
        """Read a version through the cache, and charge the work budget."""
        version = self.cache.get(version_id)
        self.budget.charge(OPERATION_US + len(version.value or b"") // KIB)
        return version

    def existing_keys(self, start: bytes, end: bytes, limit: int) -> tuple[tuple[bytes, ...], bool]:
        """Return the first `limit` live keys in a range, and whether the range has more."""
        keys = tuple(islice(self.keys.between(start, end, INT_MAX), limit + 1))
        self.budget.charge(2 * len(keys))
        return keys[:limit], len(keys) > limit

    def lock_queue(self, name: bytes, before: int) -> LockQueueResult:
        """Summarise a lock's queue (see `LockQueues.look_up`), and charge the work budget."""
        self.budget.charge(OPERATION_US)
        return self.keys.lock_queues.look_up(name, before)

    # -- replicated transitions ------------------------------------------------------------------
    def begin_entry(self, entry: Entry) -> None:
        """Start applying the next log entry. The state is inconsistent until `finish_entry`."""
        assert entry.index == self.applied_index + 1, (entry.index, self.applied_index)
        self.cluster_time_ms = entry.cluster_time_ms
        self.begins_term = entry.term != self.term

    def finish_entry(self, entry: Entry) -> None:
        """Mark the entry as applied, and truncate `id_sum` and `state_hash` to `SUM_MASK`."""
        self.id_sum &= SUM_MASK
        self.state_hash = (self.state_hash + self.sessions.take_response_hash()) & SUM_MASK
        self.applied_index = entry.index
        if self.begins_term:
            self.records.put(TERMS_RECORD, self.recent_terms.begin(entry))
        self.term = entry.term
        self.checksum = entry.checksum
        self.recent_hashes.append(self.state_hash)

    def begin_revision(self) -> int:
        """Increment the revision, and return the id for its first version."""
        self.revision += 1
        return id_at(self.revision, 0)

    def add_version(
        self,
        version_id: int,
        key: bytes,
        value: bytes | None,
        lease: int,
        author: str,
        timestamp_ms: int,
    ) -> None:
        """Put or delete a key in the current revision.

        A value of None deletes the key, which must exist. `timestamp_ms` is in Unix time.
        """
        latest = self.key_index.get(key)
        previous_id, create_revision, put_count = unpack_latest(latest)
        if value is None:
            create_revision = 0
            put_count = 0
            key = self.keys.delete(key, version_id)
        elif put_count:
            put_count += 1
        else:
            create_revision = self.revision
            put_count = 1
            # Each replica purges compacted tombstones at its own pace, so some may no longer know
            # this `previous_id`. Use 0, so that all of them store the same version.
            if 0 < previous_id <= self.compacted_id and previous_id <= self.floor_id(key):
                previous_id = 0
            self.keys.create(key, version_id, was_deleted=latest != ABSENT)
        if self.recorded_changes is not None:
            self.recorded_changes.append(ChangedKey(version_id, key))
        version = Version(
            id=version_id,
            key=key,
            value=value,
            create_revision=create_revision,
            version=put_count,
            lease=lease,
            author=author,
            cluster_time_ms=self.cluster_time_ms,
            timestamp_ms=timestamp_ms,
            previous_id=previous_id,
        )
        self.id_sum += version_id
        self.state_hash += version_hash(version)
        self.keys.usage.add(version, latest)
        latest = pack_latest(version_id, create_revision, put_count, len(value or b""))
        self.keys.set_latest(key, latest, lease if put_count else 0)
        self.store.add(version)

    def compact(self, revision: int, cuts: Iterable[Cut] | None = None) -> None:
        """Make earlier revisions unreadable. Their versions are purged later.

        Args:
            revision: The new compacted revision, unless that is higher already.
            cuts: The only ranges that lose their long history. By default, all keys do.
        """
        if cuts is not None or self.long_history:
            highest = max(revision, self.compacted_revision)
            cuts = [Cut(b"", b"", revision)] if cuts is None else cuts
            floors = self.floors.raised(cuts, highest)
            self._set_long_history(None if floors.is_level_at(highest) else self._date(floors))
        if revision > self.compacted_revision:
            self.compacted_id = last_compacted_id(revision)
            self.keys.usage.mark_compacted(self.compacted_id)
            self.state_hash += crc32(b"compacted %d" % revision)

    def _date(self, floors: Floors) -> Floors:
        """Add the times of new floors, if every replica still has their revision's versions."""
        new = {*floors.revisions}.difference(
            self.long_history.revisions if self.long_history else ()
        )
        times = {
            revision: self.cache.first_timestamp_ms(revision)
            for revision in new
            if revision >= max(self.compacted_revision, INITIAL_REVISION)
        }
        return floors.dated(dict(floors.times) | times) if times else floors

    def _set_long_history(self, floors: Floors | None) -> None:
        if floors != self.long_history:
            self.long_history = floors
            self.state_hash += floors.checksum() if floors else crc32(b"no long history")
            if floors:
                self.records.put(FLOORS_RECORD, floors)
            else:
                self.records.remove(FLOORS_RECORD)

    def set_lease(self, lease: int, ttl_ms: int, owner: str, keeps_keys: bool = False) -> None:
        """Grant or renew a lease, counting its TTL from the current entry."""
        deadline = self.cluster_time_ms + ttl_ms
        self.leases.set(lease, LeaseRecord(ttl_ms, deadline, owner, keeps_keys))
        self.state_hash += crc32(b"lease %d until %d" % (lease, deadline)) + keeps_keys

    def remove_lease(self, lease: int) -> None:
        """Remove a lease. Any keys that it still has are orphaned."""
        self.leases.remove(lease)
        if self.leased_keys.count(lease):
            self.leased_keys.find_orphans(self.leases.by_id)
        self.state_hash += crc32(b"lease %d ended" % lease)

    def set_access(self, access: Access, hash_input: bytes) -> None:
        """Replace the access rules. `hash_input` represents the change in the state hash."""
        self.access = access
        self.records.put(ACCESS_RECORD, access)
        self.state_hash += crc32(hash_input)

    def set_feature_level(self, level: int) -> None:
        """Change the feature level at which later operations are validated and executed."""
        could_keep_keys = self.can_keep_keys
        could_keep_history = self.can_keep_history
        self.validator = Validator(self.limits.requests, level)
        # Level 6 ignores the flag of a restored lease. A data directory that dkv 1.4 has written
        # may have lost it or not, so all members erase it again before it would have an effect.
        if could_keep_keys != self.can_keep_keys:
            self.leases.make_ordinary()
        # dkv 2.0 purges a restored long history, keeps its record, and hashes neither.
        if could_keep_history != self.can_keep_history and FLOORS_RECORD in self.records:
            self.long_history = None
            self.records.remove(FLOORS_RECORD)

    def set_nonce(self, nonce: bytes) -> None:
        """Adopt the cluster's random nonce."""
        self.incarnation = self.incarnation._replace(nonce=nonce)
        self.records.put(NONCE_RECORD, self.incarnation)
        self.sessions.skip_ids(nonce)

    def set_final_gaps(self, gaps: RevisionGaps) -> None:
        """Adopt a restored cluster's final revision gaps, and jump past the last gap."""
        self.revision = gaps.ranges[-1].last + 1
        self.incarnation = self.incarnation._replace(gaps=gaps)
        self.records.put(GAPS_RECORD, gaps)
        self.state_hash += crc32(gaps.pack())

    # -- divergence detection --------------------------------------------------------------------
    def hash_to_compare(self) -> tuple[int, int] | None:
        """Return the applied index and state hash if replicas compare their hashes at this entry.

        They do so every `state_hash_entries` entries, and at the first entry of each term. The hash
        is remembered for `verify_hash`.
        """
        if self.applied_index % self.limits.state_hash_entries and not self.begins_term:
            return None
        # Messages carry 63-bit integers, but the state hash is a sum of 32-bit hashes, and exceeds
        # that size after a few billion writes.
        state_hash = self.state_hash & INT_MAX
        hashes = self._reported_hash_by_index
        hashes[self.applied_index] = state_hash
        while len(hashes) > _MAX_REPORTED_HASHES:
            del hashes[min(hashes)]
        return self.applied_index, state_hash

    def verify_hash(self, index: int, majority_hash: int) -> None:
        """Compare this replica's hash at a log index with the majority's, if it is still known.

        Raises:
            FatalError: The hashes differ. The store has been marked as diverged.
        """
        own_hash = self._reported_hash_by_index.get(index)
        if own_hash is not None and own_hash != majority_hash:
            self.store.mark_diverged(self._committed_meta._replace(diverged=True))
            raise FatalError(
                ExitCode.DIVERGED,
                "this node's data differs from that of the majority of members (detected at log "
                f"entry {index}) and must not be used. Keep the data directory for inspection, "
                "and replace the member with `dkvctl member replace NAME`",
            )

    # -- recording changes for watches -----------------------------------------------------------
    def start_recording(self) -> None:
        """Collect future changes in a new, empty `recorded_changes` list."""
        self.recorded_changes = []

    def stop_recording(self) -> None:
        """Stop collecting changes."""
        self.recorded_changes = None

    # -- purging compacted versions --------------------------------------------------------------
    @property
    def purged_id(self) -> int:
        """The id up to which this replica has purged the history, apart from the long history.

        It has not deleted any version above it.
        """
        return self.purge_round.highest_id

    @property
    def purge_mark(self) -> int:
        """A number that changes whenever this replica deletes a version."""
        # A cut can start a round that ends at the same position as the one before it.
        floors = self.keys.kept.floors
        return self.purge_round.position + (floors.checksum() if floors else 0)

    def highest_purged_since(self, compacted_id: int) -> int:
        """Return a bound on the ids that compactions beyond `compacted_id` have deleted, or 0."""
        if self.purge_round.earlier_through_id > compacted_id:
            return self.purged_id
        return self.purge_round.position if self.purge_round.through_id > compacted_id else 0

    def drop_versions(self, ids: list[int]) -> int:
        """Delete a prefix of `ids` from the store (see `Store.drop`), and return its length."""
        count, deleted_id_sum = self.store.drop(ids)
        self.id_sum = (self.id_sum - deleted_id_sum) & SUM_MASK
        return count

    def advance_purge(self, purge_round: PurgeRound, purged: HistorySize) -> None:
        """Record how far a round has got, and how much history it has deleted in total."""
        last = self.purge_round
        is_new_round = purge_round.through_id != last.through_id
        earlier_through_id = last.through_id if is_new_round else last.earlier_through_id
        self.purge_round = purge_round._replace(
            earlier_through_id=earlier_through_id,
            highest_id=max(last.highest_id, purge_round.position),
        )
        self.keys.usage.mark_purged_in_round(purged)

    def finish_purge(self, through_id: int, kept: Kept) -> None:
        """Record that the history up to `through_id` has been deleted, apart from `kept`."""
        self.keys.kept = kept
        self.keys.usage.mark_purged(through_id)
        self.purge_round = PurgeRound(
            through_id, through_id, earlier_through_id=through_id, highest_id=through_id
        )

    # -- persistence -----------------------------------------------------------------------------
    def meta(self) -> Meta:
        """Return the current metadata."""
        return self._committed_meta._replace(
            applied_index=self.applied_index,
            term=self.term,
            checksum=self.checksum,
            revision=self.revision,
            id_sum=self.id_sum,
            state_hash=self.state_hash,
            last_session_id=self.sessions.last_id,
            record_sum=self.records.checksum(),
            cluster_time_ms=self.cluster_time_ms,
            compacted_revision=self.compacted_revision,
            purged_id=self.purged_id,
            feature_level=self.feature_level,
        )

    def commit(self) -> None:
        """Start making everything applied so far durable."""
        updates, deleted_ids = self.records.take_changes()
        self._committed_meta = self.meta()
        self.store.commit(self._committed_meta, updates, deleted_ids)


def _read_records(store: Store) -> Records:
    records = Records(dict(store.records()))
    if store.meta().record_sum != records.checksum():
        raise FatalError(
            ExitCode.STORAGE_FAULT,
            "state.db is corrupt: checksum mismatch in the stored sessions and leases. Keep the "
            "data directory for inspection",
        )
    return records
