"""The interface of a store, which keeps versions and sessions.

There are two implementations: SQLite in a node (`actors/dkv_actors/storage/state_db.py`), and memory in the
simulator, which forgets what was not committed. One contract test runs against both. Reads see
everything that was added, committed or not.

A commit goes on while the state machine applies further entries. `settle` tells when it has ended,
and the store wakes the state machine then, with a `StateCommitted` letter.
"""

from collections.abc import Iterable
from typing import NamedTuple, Protocol

from dkv.errors import FatalError
from dkv.kv.version import Version
from dkv.limits import INT_MAX, KIB
from dkv.messages.entries import WINDOW_BYTES
from dkv.release import BOOTSTRAP_LEVEL

SLICE_BYTES = 64 * KIB  # of versions that one step of long work reads
STATE_COMMIT_BYTES = WINDOW_BYTES // 2  # one half is written while the other is applied
SUM_MASK = 2**64 - 1


class Meta(NamedTuple):
    """The metadata of a state. It is committed together with the versions, so that a restart finds
    everything as of one entry.

    `row_sum` is the sum of the ids of all versions in the store, `record_sum` that of the
    checksums of all sessions. A start compares both with what it finds. Versions never change and
    each chunk has a checksum, so the sum of the ids only has to show whether any is missing.

    `state_hash` is what replicas compare: the sum of the hashes of every version and answer ever
    added; nothing is subtracted. None of the three depends on when commits were made, or on how
    versions are grouped into chunks.
    """

    disk_id: int
    applied_index: int = 0  # the last applied entry: its index, term and checksum
    term: int = 0
    checksum: bytes = bytes(8)
    revision: int = 0
    compacted_revision: int = 0  # the first revision that can still be read
    id_sum: int = 0
    state_hash: int = 0
    last_session_id: int = 0  # the highest session id used so far
    diverged: bool = False  # the state differs from the majority's, and must not be used
    record_sum: int = 0
    purged_id: int = 0  # the id through which compaction has deleted superseded versions
    cluster_time_ms: int = 0  # cluster time of the applied entry, ms
    snapshot_index: int = 0  # the entry of the snapshot that this state was installed from; 0: none
    configuration: bytes = b""  # the members at that entry, packed
    feature_level: int = BOOTSTRAP_LEVEL  # the cluster's feature level at the applied entry


class Store(Protocol):
    @property
    def errors(self) -> type[Exception]:
        """The exception that the methods raise if the disk fails."""

    def fault(self, error: Exception) -> FatalError:
        """Return the `Fault` with which the node ends after such an exception."""

    def meta(self) -> Meta:
        """Return the metadata of the last commit, also while it goes on."""

    def records(self) -> Iterable[tuple[int, bytes]]:
        """Return the id and packed state of every session, as last committed. Waits for a commit
        that goes on."""

    # -- versions --------------------------------------------------------------------------------
    def load(self, after: int) -> list[Version]:
        """Return the next versions after id `after`, without their values, or an empty list if
        there are no more. This is the first pass after the store was opened, and what it finds is
        what the store must hold from then on. If anything was committed before, nothing else may
        be read or written until this pass has come to the end."""

    def add(self, version: Version) -> None:
        """Add a version. Ids must come in ascending order. Durable after the next commit."""

    def version(self, version_id: int) -> Version:
        """Return the version with this id. Raises `Fault` if it is missing or damaged."""

    def scan(self, after: int, size: int = SLICE_BYTES, through: int = INT_MAX) -> list[Version]:
        """Return the next versions after id `after` and up to id `through`, about `size` bytes of
        them, or an empty list if there are no more.

        Both may be any ids, independent of how versions are grouped into chunks, so that
        another replica can continue a pass. Raises `Fault` if a version is missing or damaged."""

    def drop(self, ids: list[int]) -> tuple[int, int]:
        """Delete the first of these versions, as many as are in one chunk. `ids` are in ascending
        order, at least one. While the commit that goes on has the first one, this deletes nothing.

        Returns how many of `ids` are done, including those that did not exist, and the sum of the
        ids of the deleted ones. Durable after the next commit."""

    @property
    def needs_merge(self) -> bool:
        """Whether `merge` has work left."""

    def merge(self) -> None:
        """Move versions closer together where deletions or small commits have left gaps, in one
        short step. No read can notice it. The space is free after the next commit."""

    # -- commits ---------------------------------------------------------------------------------
    def commit(
        self, meta: Meta, changed: Iterable[tuple[int, bytes]], ended: Iterable[int]
    ) -> None:
        """Begin to make everything added durable, with `meta` and the sessions that changed or
        ended. Waits for the commit before, if that goes on."""

    def poll_commit(self, *, wait: bool = False) -> bool:
        """Return whether no commit goes on, so that everything given to `commit` is durable. With
        `wait`, wait until then. Raises what a commit, or later work on the file, has raised."""

    def mark_diverged(self, meta: Meta) -> None:
        """Discard what was not given to `commit`, and record for good that this replica's state is
        wrong. Durable on return."""

    # -- the file --------------------------------------------------------------------------------
    def sizes(self) -> dict[str, int]:
        """Return the bytes on disk, and how many of them are in use (`live_bytes`) and free
        (`free_bytes`), for `status`."""

    def close(self) -> None:
        """Close the store. What was not given to `commit` is dropped: the log can replay it."""


class Stores(Protocol):
    """The stores of a data directory: that of the state, and at most one beside it, into which a
    snapshot is being received."""

    def state_store(self, disk: int) -> Store:
        """Open the state's store: the one with the highest applied entry, unfinished snapshots
        excepted. Older ones are deleted."""

    def staged(self) -> Store | None:
        """Return the store of an unfinished snapshot, also if an earlier run of the node received
        it."""

    def stage(self, number: int) -> Store:
        """Create an empty store for a snapshot, and delete an unfinished one. `number` must be
        higher each time."""

    def adopt(self) -> None:
        """Make the snapshot's store, whose last commit has set `installed`, that of the state. The
        old store is closed and deleted."""

    def discard(self) -> None:
        """Delete the store of an unfinished snapshot."""

    def has_space_for(self, size: int) -> bool:
        """Whether a snapshot of `size` bytes would leave enough free disk space."""
