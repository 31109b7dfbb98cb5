"""The storage interface for key versions, records and metadata.

Nodes use an SQLite implementation, `SqliteStateStore`. The simulator uses an in-memory
implementation that loses uncommitted changes in a crash. One contract test runs against both.

Here, to *commit* means to make changes durable on the local disk; it is unrelated to Raft's commit
index. A commit runs in the background while the state machine applies further entries, and the
store sends a `StateCommitted` message when it completes. Reads see all versions, committed or not.
"""

from collections.abc import Iterable
from enum import IntEnum
from typing import NamedTuple, Protocol

from dkv._errors import FatalError
from dkv._limits import INT_MAX, KIB
from dkv._release import BOOTSTRAP_LEVEL
from dkv_actors.core.kv.version import Version
from dkv_actors.core.limits import INITIAL_REVISION
from dkv_actors.core.messages.entries import WINDOW_BYTES

# The amount of data that one step of a long scan reads.
SLICE_BYTES = 64 * KIB
# Raft lets the state machine have at most WINDOW_BYTES of entries that are not durable yet.
# Committing at half that size lets one half be written while the other half is being applied.
STATE_COMMIT_BYTES = WINDOW_BYTES // 2
SUM_MASK = 2**64 - 1


class RecordKind(IntEnum):
    """What a record holds. The values are stored in state.db and sent in snapshots."""

    SESSION = 1
    LEASE = 2
    ACCESS = 3  # The access rules.
    NONCE = 4  # The random part of the cluster's id.
    GAPS = 5  # The revisions that restores have skipped.
    MARGIN = 6  # How far the live data may exceed the quota.
    TERMS = 7  # The recent Raft terms.
    FLOORS = 8  # Where the long history begins.


class RecordId(NamedTuple):
    """Identifies a record.

    Attributes:
        kind: A `RecordKind`.
        number: The id of the session or lease. The other kinds have one record, with number 0.
    """

    kind: int
    number: int = 0


class Meta(NamedTuple):
    """A state's metadata, committed atomically with its versions and records.

    The field order is part of the storage format. The sums and the hash are modulo 2^64, and depend
    neither on the timing of commits nor on the storage layout.

    Attributes:
        disk_id: The disk id of the node that owns this store.
        applied_index: The index of the last applied log entry.
        term: The term of that entry.
        checksum: The checksum of that entry.
        revision: The current revision.
        compacted_revision: The oldest revision that can still be read.
        id_sum: The sum of all stored version ids, verified at startup. It only has to reveal
            missing versions, because versions are immutable and the store checksums their content.
        state_hash: The sum of the hashes of all changes and responses so far, including compacted
            versions. Replicas compare it to detect divergence.
        last_session_id: The most recently issued session id.
        diverged: Whether the state differs from the majority's and must not be used.
        record_sum: The sum of all record checksums, verified at startup.
        purged_id: The version id up to which compacted versions have been physically deleted.
        cluster_time_ms: The last applied entry's time on the cluster's replicated clock.
        snapshot_index: The log index of the snapshot that this state was installed from, or 0.
        configuration: The serialized cluster membership as of `snapshot_index`.
        feature_level: The cluster's feature level as of `applied_index`. It is `BOOTSTRAP_LEVEL`,
            the lowest, until the cluster has been bootstrapped.
    """

    disk_id: int
    applied_index: int = 0
    term: int = 0
    checksum: bytes = bytes(8)
    revision: int = INITIAL_REVISION
    compacted_revision: int = 0
    id_sum: int = 0
    state_hash: int = 0
    last_session_id: int = 0
    diverged: bool = False
    record_sum: int = 0
    purged_id: int = 0
    cluster_time_ms: int = 0
    snapshot_index: int = 0
    configuration: bytes = b""
    feature_level: int = BOOTSTRAP_LEVEL


class StoreSizes(NamedTuple):
    """The size of a store's files, and of the database pages that are in use and free."""

    total_bytes: int = 0
    used_bytes: int = 0
    free_bytes: int = 0


class Store(Protocol):
    """Durable storage for one replica's state."""

    @property
    def errors(self) -> type[Exception]:
        """The exception type that the methods raise if the disk fails."""

    def to_fatal_error(self, error: Exception) -> FatalError:
        """Convert an exception of type `errors` into the error with which the node exits."""

    def meta(self) -> Meta:
        """Return the metadata of the most recent commit, even if that commit is in flight."""

    def records(self) -> Iterable[tuple[RecordId, bytes]]:
        """Wait for any commit in flight, and return the id and content of every record."""

    # -- versions --------------------------------------------------------------------------------
    def load(self, after: int) -> list[Version]:
        """Read the next batch of versions during the initial pass over a newly opened store.

        The store remembers which versions this pass finds, so that it can notice if any go missing
        later. Unless the store is empty, no versions may be read or written in any other way until
        the pass is complete.

        Args:
            after: The id of the last version loaded so far, or -1.

        Returns:
            Versions in id order, or an empty list when the pass is complete.
        """

    def add(self, version: Version) -> None:
        """Add a version whose id exceeds all others. It is durable after the next commit."""

    def version(self, version_id: int) -> Version:
        """Return the version with this id.

        Raises:
            FatalError: The version is missing or corrupt.
        """

    def versions(self, ids: list[int], size: int | None) -> list[Version]:
        """Read many versions at once, which is faster than calling `version` for each.

        Args:
            ids: Version ids in any order.
            size: Reading stops once the versions' `version_bytes` add up to this. None reads all
                of them, and is only for ids from the key index, which knows that they exist.

        Returns:
            The versions of the first one or more ids, in the same order.

        Raises:
            FatalError: A version is missing or corrupt.
        """

    def scan(self, after: int, size: int = SLICE_BYTES, through: int = INT_MAX) -> list[Version]:
        """Read consecutive versions.

        The bounds can be any ids, regardless of the storage layout, so that one replica can
        continue a scan that another replica started.

        Args:
            after: The exclusive lower bound of the version ids.
            size: The approximate number of bytes to read.
            through: The inclusive upper bound of the version ids.

        Returns:
            Versions in id order, or an empty list if the range contains none.

        Raises:
            FatalError: A version is missing or corrupt.
        """

    def drop(self, ids: list[int]) -> tuple[int, int]:
        """Delete versions: all of them, or only the first few if the disk is low.

        Deletions are durable after the next commit, which fails if a version has gone missing.

        Args:
            ids: One or more version ids in ascending order.

        Returns:
            The number of ids processed, including ids that did not exist, and the sum of the ids
            that were actually deleted.
        """

    # -- commits ---------------------------------------------------------------------------------
    def must_commit_early(self) -> bool:
        """Return whether more calls of `drop` could make the next commit too large for the disk."""

    def has_space_to_commit(self) -> bool:
        """Return whether the disk has room for the uncommitted changes."""

    def commit(
        self, meta: Meta, changed: Iterable[tuple[RecordId, bytes]], deleted: Iterable[RecordId]
    ) -> None:
        """Start making all changes durable, after waiting for any commit in flight.

        Args:
            meta: The new metadata.
            changed: The id and content of each record to write.
            deleted: The ids of the records to delete.
        """

    def poll_commit(self, *, wait: bool = False) -> bool:
        """Check for the completion of the commit in flight, and re-raise any background I/O error.

        Args:
            wait: Whether to block until the commit completes.

        Returns:
            Whether everything passed to `commit` is durable.
        """

    def mark_diverged(self, meta: Meta) -> None:
        """Discard uncommitted changes, and synchronously store metadata with `diverged` set."""

    # -- the file --------------------------------------------------------------------------------
    def sizes(self) -> StoreSizes:
        """Return the disk space that the store takes."""

    def close(self) -> None:
        """Close the store and discard uncommitted changes, which the Raft log can replay."""


class Stores(Protocol):
    """A data directory's active store, and at most one staging store for an incoming snapshot."""

    def state_store(self, disk_id: int) -> Store:
        """Open the complete store with the highest applied index, and delete older stores."""

    def staged(self) -> Store | None:
        """Return the staging store, which may date from before a restart, or None."""

    def stage(self, number: int) -> Store:
        """Replace any staging store with an empty one, named after the ever-increasing `number`."""

    def adopt(self) -> None:
        """Make the staging store active, and close and delete the old store.

        The staging store's last commit must have set `Meta.snapshot_index`.
        """

    def discard(self) -> None:
        """Delete the staging store."""

    def has_space_for(self, size: int) -> bool:
        """Return whether enough disk space would remain after writing `size` bytes."""
