"""The storage interfaces of the log actor, which persists the Raft log.

A real node implements them with SQLite and a small file. The simulator implements them in memory,
and drops unsynced data in a crash. The same contract tests run against both.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple, Protocol

from dkv._errors import FatalError
from dkv._packing import pack, unpack
from dkv._release import BOOTSTRAP_LEVEL
from dkv_actors.core.messages.entries import NO_CHECKSUM, Entry, LogPosition
from dkv_actors.core.messages.messages import DiskAck, DiskPressure
from dkv_actors.core.raft import configuration
from dkv_actors.core.raft.configuration import Configuration, initial_configuration, read_records

DIRECTORY_FORMAT = 5  # The format version of log.db. Lower versions are refused.


class HardState(NamedTuple):
    """Raft's persistent state and the identity of the data directory, stored as a row of log.db.

    The order of the fields is part of the file format. The last seven fields store the cluster's
    `Configuration` as of `base`.

    Attributes:
        format: The format version of log.db.
        name: The node's name.
        disk_id: This node's disk id.
        joining: Whether the directory was created to join a cluster rather than to bootstrap one.
        genesis: The payload of entry 1: the cluster's bootstrap settings and limits.
        genesis_checksum: The checksum of entry 1.
        term: The current term.
        voted_for: The disk id of the candidate that got this node's vote in that term, or 0.
        base: The last entry that was trimmed from the start of the log.
        base_cluster_time_ms: That entry's cluster time.
        initial_config_index: The index of the entry with the initial configuration, or 0.
        initial_config_checksum: The checksum of that entry.
        members: The encoded member records.
        bootstrapped_index: The index of the entry that completed the bootstrap, or 0.
        config_index: The index of the latest configuration entry.
        removed: The encoded records of removed members.
        feature_level: The cluster's feature level. It is `BOOTSTRAP_LEVEL` until the cluster has
            been bootstrapped.
    """

    format: int
    name: str
    disk_id: int
    joining: bool
    genesis: bytes
    genesis_checksum: bytes
    term: int = 0
    voted_for: int = 0
    base: LogPosition = LogPosition(0, 0, NO_CHECKSUM)
    base_cluster_time_ms: int = 0
    initial_config_index: int = 0
    initial_config_checksum: bytes = NO_CHECKSUM
    members: bytes = b""
    bootstrapped_index: int = 0
    config_index: int = 0
    removed: bytes = b""
    feature_level: int = BOOTSTRAP_LEVEL

    def configuration(self) -> Configuration:
        """Return the configuration as of `base`. It is empty if no entry had defined one yet."""
        if not self.initial_config_index:
            return initial_configuration(())
        records, removed = [
            read_records(unpack(packed, use_list=False)) if packed else ()
            for packed in (self.members, self.removed)
        ]
        index = max(self.initial_config_index, self.bootstrapped_index, self.config_index)
        return Configuration(
            records,
            self.initial_config_index,
            self.initial_config_checksum,
            self.bootstrapped_index,
            index,
            removed,
            self.feature_level,
        )

    def with_configuration(self, config: Configuration) -> HardState:
        """Return a copy that stores this configuration."""
        return self._replace(
            initial_config_index=config.initial_config_index,
            initial_config_checksum=config.initial_config_checksum,
            members=pack(config.records),
            bootstrapped_index=config.bootstrapped_index,
            config_index=config.index,
            removed=pack(config.removed),
            feature_level=config.feature_level,
        )

    def encode(self) -> bytes:
        """Serialize the hard state for log.db."""
        return pack(self)


def rebase_hard_state(
    hard_state: HardState, base: LogPosition, cluster_time_ms: int, packed_config: bytes
) -> HardState:
    """Return the hard state for a log that restarts after a snapshot.

    Args:
        hard_state: The current hard state. If its term is below the snapshot's, the term is raised
            and the vote is cleared.
        base: The last entry that the snapshot includes.
        cluster_time_ms: The cluster time of that entry.
        packed_config: The encoded configuration as of that entry.
    """
    if hard_state.term < base.term:
        hard_state = hard_state._replace(term=base.term, voted_for=0)
    hard_state = hard_state.with_configuration(configuration.unpack_configuration(packed_config))
    return hard_state._replace(base=base, base_cluster_time_ms=cluster_time_ms)


class LogStats(NamedTuple):
    """The fields of `LogStatus` that the store measures."""

    log_bytes: int
    syncs: int = 0
    sync_us: int = 0
    last_sync_us: int = 0
    last_sync_ago_ms: int = 0


class LogStore(Protocol):
    """Stores log entries and the hard state.

    No change is durable, or may be acknowledged, until `commit` returns.
    """

    @property
    def errors(self) -> type[Exception]:
        """The exception type that the methods raise when the disk fails."""

    def hard_state(self) -> HardState | None:
        """Return the hard state, or None if `create` has never completed."""

    def create(self, hard_state: HardState, entries: Iterable[Entry]) -> None:
        """Initialize an empty store in one transaction, which is durable on return."""

    def entries(self, first: int, last: int) -> Iterator[Entry]:
        """Yield the entries from `first` to `last` inclusive. The caller must verify them."""

    def replace(self, truncate_from: int, entries: Iterable[Entry]) -> None:
        """Delete the entries from `truncate_from` on (none if 0), then append `entries`."""

    def set_hard_state(self, hard_state: HardState) -> None:
        """Replace the hard state."""

    def trim(self, through: int) -> None:
        """Delete the entries up to and including this index.

        The caller must store the new base with `set_hard_state` in the same transaction.
        """

    def commit(self) -> int:
        """Make all changes durable with one transaction and one sync.

        Returns:
            The duration in microseconds, or 0 if there was nothing to write.
        """

    def to_fatal_error(self, error: Exception) -> FatalError:
        """Convert an exception of type `errors` into the error with which the node exits."""

    def stats(self) -> LogStats:
        """Return the file size and sync statistics for the `status` response."""

    def maybe_checkpoint(self, *, idle: bool) -> None:
        """Checkpoint the WAL if due, which is sooner when idle. Call this between transactions."""

    def shrink(self) -> bool:
        """Release some unused space if there is a lot. Call this between transactions.

        Returns:
            Whether any space was released.
        """

    def close(self) -> None:
        """Commit pending changes and close the store."""


class Watermark(NamedTuple):
    """A record of how far the log must at least reach, kept in a file outside log.db.

    If the log ends before this entry after a restart, the disk has lost data.

    Attributes:
        index: The index of the last entry that is known to be both committed and persisted.
        term: That entry's term.
        checksum: That entry's checksum.
        current_term: A copy of `HardState.term`.
        voted_for: A copy of `HardState.voted_for`.
        acknowledged: The highest committed index that each member has acknowledged, by disk id. If
            a member's log later ends before its index, that member has lost data.
    """

    index: int
    term: int
    checksum: bytes
    current_term: int
    voted_for: int
    acknowledged: tuple[DiskAck, ...] = ()

    @property
    def position(self) -> LogPosition:
        """The position of the entry that the log must contain."""
        return LogPosition(self.index, self.term, self.checksum)


class WatermarkStore(Protocol):
    """Stores the latest `Watermark`.

    Writes happen one at a time and in order, so a crash leaves the previous one intact. Once a
    background write has failed, every method but `close` raises its `FatalError`.

    Attributes:
        busy_since_us: The monotonic time at which the unfinished background write began, or 0.
    """

    busy_since_us: int

    def read(self) -> Watermark | None:
        """Return the newest intact watermark, or None if there is none."""

    def write(self, watermark: Watermark) -> None:
        """Store a watermark durably, after waiting for any background write."""

    def start_write(self, watermark: Watermark) -> None:
        """Store a watermark in the background. Call this only if `is_writing` returns False."""

    def is_writing(self) -> bool:
        """Return whether a background write is unfinished, so that a crash could still lose it."""

    def close(self) -> None:
        """Close the store, after waiting for any background write."""


class DiskSpace(Protocol):
    """Monitors the free space of the data directory's file system."""

    @property
    def available_bytes(self) -> int:
        """The space that further writes of keys may use, as of the last measurement."""

    def measure(self) -> DiskPressure:
        """Return whether the free space is sufficient, low or critical."""
