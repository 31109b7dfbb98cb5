"""Verifies a data directory at startup, and initializes the log of a new directory.

The log must be consistent with the state and with the watermark. Otherwise the node exits: it may
have forgotten votes or acknowledgements, so it must not take part in Raft. The checks are:

* The log contains the watermark's entry or has been trimmed past it. The log's term and vote are
  not older than the watermark's.
* Each entry's checksum chains to the previous entry. A bad last entry is not treated as a torn
  write: SQLite has already rolled those back, so the entry may have been acknowledged.
* The log contains the last entry that state.db applied, or starts right after it. If the node
  crashed just after installing a snapshot, the log is reset to start after the snapshot.
"""

from typing import NamedTuple

from dkv._errors import REPLACE_MEMBER_ADVICE, ExitCode, FatalError
from dkv._ids import ClusterSeed
from dkv_actors.core.kv.store import Meta
from dkv_actors.core.log_store import (
    HardState,
    LogStore,
    Watermark,
    WatermarkStore,
    rebase_hard_state,
)
from dkv_actors.core.messages.entries import (
    CONFIGURATION_KINDS,
    NO_CHECKSUM,
    Entry,
    EntryKind,
    LogPosition,
    entry_bytes,
    entry_position,
    is_intact,
    read_genesis,
)
from dkv_actors.core.raft import configuration
from dkv_actors.core.raft.configuration import initial_configuration
from dkv_actors.core.raft.core import RecoveredState
from dkv_actors.core.raft.log_size import LogSize

EMPTY_WATERMARK = Watermark(0, 0, NO_CHECKSUM, 0, 0)


class Recovered(NamedTuple):
    """The content of a data directory that passed all checks.

    Attributes:
        hard_state: The hard state.
        watermark: The watermark.
        last: The position of the last log entry.
        recent: The positions of the entries after the watermark.
        config_indexes: The indexes of the configuration entries in the log.
        start: The state from which Raft starts.
        seed: The bootstrap settings that identify the cluster.
    """

    hard_state: HardState
    watermark: Watermark
    last: LogPosition
    recent: tuple[LogPosition, ...]
    config_indexes: tuple[int, ...]
    start: RecoveredState
    seed: ClusterSeed


def create(
    log_store: LogStore, watermark_store: WatermarkStore, hard_state: HardState, first_entry: Entry
) -> None:
    """Initialize the log of a new directory with its hard state and first entry.

    An empty watermark is written first. While the watermark is empty, the node has sent nothing, so
    an interrupted creation can safely be repeated.

    Raises:
        FatalError: The watermark shows that the directory used to have a log.
    """
    watermark = watermark_store.read()
    if watermark not in (None, EMPTY_WATERMARK):
        raise _data_loss_error(
            "the Raft log (log.db) is missing or empty, but this node has stored log entries "
            "before (according to its watermark file)"
        )
    watermark_store.write(EMPTY_WATERMARK)
    log_store.create(hard_state, (first_entry,))


def verify(log_store: LogStore, watermark_store: WatermarkStore, meta: Meta) -> Recovered:
    """Check a data directory and return its content.

    Args:
        log_store: The log, which must have been created.
        watermark_store: The watermark.
        meta: The metadata of the state store.

    Raises:
        FatalError: The files are corrupt or inconsistent.
    """
    hard_state = log_store.hard_state()
    assert hard_state is not None, "the data directory is not initialised"
    watermark = watermark_store.read()
    if watermark is None:
        raise _data_loss_error(
            "cannot verify that the Raft log is complete: the watermark file, which records the "
            "last log entry, is missing or corrupt"
        )
    _check_term_and_vote(hard_state, watermark)
    reader = _read_log(log_store, hard_state, watermark, meta)
    if _is_snapshot_install_unfinished(reader, meta):
        hard_state = _reset_log_to_snapshot(log_store, hard_state, meta)
        reader = _read_log(log_store, hard_state, watermark, meta)
    _check_state(hard_state, meta, reader.applied_position)
    seed = read_seed(hard_state)
    return Recovered(
        hard_state=hard_state,
        watermark=watermark,
        last=reader.last,
        recent=tuple(
            entry_position(entry) for entry in reader.entries if entry.index > watermark.index
        ),
        config_indexes=tuple(reader.config_indexes),
        start=reader.start(meta, seed),
        seed=seed,
    )


def read_seed(hard_state: HardState) -> ClusterSeed:
    """Return the bootstrap settings of the cluster that a directory belongs to.

    They come from log entry 1, the genesis entry, of which the hard state keeps a copy.
    """
    first_entry = Entry(
        index=1,
        term=0,
        kind=EntryKind.GENESIS,
        cluster_time_ms=0,
        timestamp_ms=0,
        payload=hard_state.genesis,
        checksum=hard_state.genesis_checksum,
    )
    return read_genesis(first_entry)


def _read_log(
    log_store: LogStore, hard_state: HardState, watermark: Watermark, meta: Meta
) -> _LogReader:
    reader = _LogReader(hard_state, watermark, meta.applied_index)
    # The log starts after `base`, the last entry that was trimmed from it.
    for entry in log_store.entries(hard_state.base.index + 1, 2**62):
        reader.read(entry)
    if reader.last.index < watermark.index:
        raise _data_loss_error(
            f"the Raft log is truncated: its last entry is {reader.last.index}, but this node "
            f"previously stored entry {watermark.index} (according to its watermark file)"
        )
    return reader


def _is_snapshot_install_unfinished(reader: _LogReader, meta: Meta) -> bool:
    """Return whether the node stopped after installing a snapshot but before resetting its log.

    After such a crash, state.db ends at the snapshot's last entry, which the log lacks. A damaged
    log can look the same. An intact log holds the committed entries up to the watermark, so a
    missing entry is only put down to a crash if it lies beyond the watermark.
    """
    if (
        not meta.snapshot_index
        or meta.snapshot_index != meta.applied_index
        # Both files record the disk id under which they were created.
        or meta.disk_id != reader.hard_state.disk_id
    ):
        return False
    is_in_log = reader.applied_position == _applied_position(meta)
    is_newer = meta.applied_index > max(reader.hard_state.base.index, reader.watermark.index)
    return is_newer and not is_in_log


def _applied_position(meta: Meta) -> LogPosition:
    return LogPosition(meta.applied_index, meta.term, meta.checksum)


def _reset_log_to_snapshot(log_store: LogStore, hard_state: HardState, meta: Meta) -> HardState:
    base = _applied_position(meta)
    hard_state = rebase_hard_state(hard_state, base, meta.cluster_time_ms, meta.configuration)
    # Delete all entries.
    log_store.replace(1, ())
    log_store.set_hard_state(hard_state)
    log_store.commit()
    return hard_state


def _check_term_and_vote(hard_state: HardState, watermark: Watermark) -> None:
    if hard_state.term > watermark.current_term:
        # The node crashed between writing the log and the watermark, before it sent any message.
        return
    is_vote_preserved = watermark.voted_for in (0, hard_state.voted_for)
    if hard_state.term == watermark.current_term and is_vote_preserved:
        return
    raise _data_loss_error(
        f"log.db appears to be an old copy: its term and vote (term {hard_state.term}) are older "
        "than the ones that this node last recorded in its watermark file (term "
        f"{watermark.current_term})"
    )


class _LogReader:
    """Verifies the checksum chain and collects Raft's initial state in one pass over the log."""

    def __init__(self, hard_state: HardState, watermark: Watermark, applied_index: int) -> None:
        self.hard_state = hard_state
        self.watermark = watermark
        self.last = hard_state.base
        # The latest reading of the replicated clock, which leaders record in each entry.
        self.cluster_time_ms = hard_state.base_cluster_time_ms
        self.entries: list[Entry] = []  # Starts at the watermark's entry.
        # The first index and the term of each run of entries with the same term.
        self.term_runs: list[tuple[int, int]] = []
        self.config_history = [hard_state.configuration()]
        self.config_indexes: list[int] = []
        self.log_size = LogSize()
        self.applied_position = hard_state.base if applied_index == hard_state.base.index else None
        self._applied_index = applied_index

    def read(self, entry: Entry) -> None:
        if entry.index != self.last.index + 1 or not is_intact(entry, self.last.checksum):
            raise _data_loss_error(f"Raft log entry {self.last.index + 1} is missing or corrupt")
        if not self.term_runs or self.last.term != entry.term:
            self.term_runs.append((entry.index, entry.term))
        if entry.index == self.watermark.index and entry_position(entry) != self.watermark.position:
            raise _data_loss_error(
                f"Raft log entry {entry.index} has changed since it was written: it does not "
                "match the checksum in the watermark file"
            )
        if entry.index >= self.watermark.index:
            self.entries.append(entry)
        if entry.kind in CONFIGURATION_KINDS:
            self.config_indexes.append(entry.index)
            self.config_history.append(configuration.apply_entry(entry, self.config_history[-1]))
        self.log_size.add(entry.index, entry_bytes(entry))
        self.last = entry_position(entry)
        self.cluster_time_ms = entry.cluster_time_ms
        if entry.index == self._applied_index:
            self.applied_position = self.last

    def start(self, meta: Meta, seed: ClusterSeed) -> RecoveredState:
        """Return the state from which Raft starts, once the whole log has been read."""
        hard_state = self.hard_state
        if not self.config_history[0].has_initial_config:
            self.config_history[0] = initial_configuration(seed.names)
        return RecoveredState(
            name=hard_state.name,
            disk_id=hard_state.disk_id,
            joining=hard_state.joining,
            term=hard_state.term,
            voted_for=hard_state.voted_for,
            base=hard_state.base,
            term_runs=tuple(self.term_runs),
            entries=tuple(self.entries),
            config_history=tuple(self.config_history),
            commit_index=max(self.watermark.index, meta.applied_index),
            applied_index=meta.applied_index,
            cluster_time_ms=self.cluster_time_ms,
            # The sizes of consecutive ranges of log entries.
            segments=tuple(self.log_size.segments),
            # The log index that each member is known to have acknowledged.
            acknowledged=self.watermark.acknowledged,
            is_restored=bool(seed.restore_id),
        )


def _check_state(hard_state: HardState, meta: Meta, log_position: LogPosition | None) -> None:
    """Check state.db against the log, whose entry at the applied index is `log_position`."""
    if meta.disk_id != hard_state.disk_id:
        raise _data_loss_error("state.db and log.db come from different data directories")
    if meta.diverged:
        raise FatalError(
            ExitCode.DIVERGED,
            "this node's data has diverged from the majority of the cluster. "
            f"{REPLACE_MEMBER_ADVICE}",
        )
    if meta.applied_index < hard_state.base.index:
        raise _data_loss_error(
            "Raft log entries are missing: state.db has applied entries up to "
            f"{meta.applied_index}, but the log starts at entry {hard_state.base.index + 1}"
        )
    if meta.applied_index and log_position != _applied_position(meta):
        raise _data_loss_error(
            f"state.db has applied entry {meta.applied_index} (term {meta.term}), which is not in "
            "log.db; one of the two files may be an old copy"
        )


def _data_loss_error(reason: str) -> FatalError:
    return FatalError(
        ExitCode.STORAGE_FAULT,
        f"{reason}. The node cannot start because it may have lost acknowledged writes. "
        f"{REPLACE_MEMBER_ADVICE}",
    )
