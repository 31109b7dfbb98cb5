"""The interfaces between the log actor and its files: log store, watermark, disk space.

A node implements them with SQLite and a small file. The simulator implements them in memory, and
loses what was not synced. One contract test runs against both.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple, Protocol

from dkv.errors import FatalError
from dkv.messages.entries import NO_CHECKSUM, Entry, LogPosition
from dkv.messages.messages import DiskAck
from dkv.packing import pack, unpack
from dkv.raft import configuration
from dkv.raft.configuration import Configuration, initial_configuration, read_records
from dkv.release import BOOTSTRAP_LEVEL

DIRECTORY_FORMAT = 2  # of log.db and the hard state in it
MAX_DIRECTORY_FORMAT = 3  # the same layout; dkv 0.4 writes it when it restores grants


class HardState(NamedTuple):
    """What a data directory is (name, disk id, cluster) and has promised (term, vote). One row of
    log.db.

    `base` is the last entry that was deleted from the log's start. The configuration as of there is
    kept here too.
    """

    format: int
    name: str
    disk_id: int
    joining: bool
    genesis: bytes  # payload of the first entry: the cluster's seed and cluster-wide limits
    genesis_checksum: bytes
    term: int = 0
    voted_for: int = 0
    base: LogPosition = LogPosition(0, 0, NO_CHECKSUM)
    base_cluster_time_ms: int = 0
    formed_index: int = 0
    formed_checksum: bytes = NO_CHECKSUM
    members: bytes = b""
    opened_index: int = 0
    config_index: int = 0
    removed: bytes = b""
    feature_level: int = BOOTSTRAP_LEVEL

    def configuration(self) -> Configuration:
        """The configuration as of `base`; one without members if no entry had defined one."""
        if not self.formed_index:
            return initial_configuration(())
        records, removed = [
            read_records(unpack(packed, use_list=False)) if packed else ()
            for packed in (self.members, self.removed)
        ]
        index = max(self.formed_index, self.opened_index, self.config_index)
        return Configuration(
            records,
            self.formed_index,
            self.formed_checksum,
            self.opened_index,
            index,
            removed,
            self.feature_level,
        )

    def with_configuration(self, config: Configuration) -> "HardState":
        return self._replace(
            formed_index=config.formed_index,
            formed_checksum=config.formed_checksum,
            members=pack(config.records),
            opened_index=config.opened_index,
            config_index=config.index,
            removed=pack(config.removed),
            feature_level=config.feature_level,
        )

    def encode(self) -> bytes:
        """As bytes, for log.db."""
        return pack(self)


def rebase_hard_state(hard: HardState, base: LogPosition, tick: int, packed: bytes) -> HardState:
    """The hard state of a log that begins after `base`. `packed` is the configuration as of there.
    The term becomes at least the base's, without a vote if it rises."""
    if hard.term < base.term:
        hard = hard._replace(term=base.term, voted_for=0)
    return hard.with_configuration(configuration.unpack_configuration(packed))._replace(
        base=base, base_cluster_time_ms=tick
    )


class LogStore(Protocol):
    """Stores entries and hard state. Nothing is durable before `commit` returns, so nothing may be
    acknowledged before."""

    @property
    def errors(self) -> type[Exception]:
        """The exception that methods raise when the disk fails; `fault` turns it into a `Fault`."""

    def hard_state(self) -> HardState | None:
        """The directory's hard state; None if its creation was never finished."""

    def create(self, hard: HardState, entries: Iterable[Entry]) -> None:
        """Store hard state and first entry in the first transaction. Durable on return."""

    def entries(self, first: int, last: int) -> Iterator[Entry]:
        """The entries from `first` to `last` as found, in order. The caller verifies them."""

    def replace(self, cut_from: int, entries: Iterable[Entry]) -> None:
        """Delete the entries from `cut_from` on (0: none), then add these."""

    def set_hard_state(self, hard: HardState) -> None: ...

    def trim(self, through: int) -> None:
        """Delete the entries up to this index. (The caller must `keep` the new base in the same
        transaction.)"""

    def commit(self) -> int:
        """Make everything durable, with one transaction and one sync. Returns how many microseconds
        that took; 0 if there was nothing to write."""

    def fault(self, error: Exception) -> FatalError: ...

    def sizes(self) -> dict[str, int]:
        """For `status`: bytes on disk, and the time that syncs took, if known."""

    def maybe_checkpoint(self, *, idle: bool) -> None:
        """Run a checkpoint if that is due. Call this only between transactions."""

    def shrink(self) -> bool:
        """Give some free space back to the file system, if there is much. Returns whether it did.
        Call this only between transactions."""

    def close(self) -> None: ...


class Watermark(NamedTuple):
    """What the log must at least contain: the last entry that is known to be committed and saved,
    the last term and vote, and what the members' disks have acknowledged."""

    index: int
    term: int
    checksum: bytes
    current_term: int
    voted_for: int
    acknowledged: tuple[DiskAck, ...] = ()


class WatermarkStore(Protocol):
    def read(self) -> Watermark | None:
        """The newest intact watermark; None if there is none."""

    def write(self, watermark: Watermark) -> None:
        """Store a watermark. Durable on return; the one before stays intact until then."""

    def close(self) -> None: ...


class DiskSpace(Protocol):
    def measure(self) -> int:
        """0 enough, 1 low, 2 critical; see `dkv_actors.storage.disk_space`."""
