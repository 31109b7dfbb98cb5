"""Checks a data directory at start, before any actor runs, and creates new ones.

The log, the watermark and the state must fit together. If they do not, the node ends with a storage
fault. It must not vote, campaign or acknowledge, because it may have forgotten what it promised.

    watermark The log holds the watermark's entry, or its start was deleted up to there or further.
              Term and vote are not older than the watermark's.
    chain     Every entry of the log fits the one before it. This includes the last one: SQLite has
              already removed what was not committed, so the last entry may have been acknowledged.
    state     The log holds the entry that state.db applied last, or begins right after it. If
              state.db was just installed from a snapshot, the log is emptied, and begins after it.
"""

from typing import NamedTuple

from dkv.errors import ExitCode, FatalError, ObsoleteFeatureLevelError
from dkv.ids import ClusterSeed
from dkv.kv.store import Meta
from dkv.limits import ClusterLimits
from dkv.messages.entries import (
    CONFIGURATION_KINDS,
    NO_CHECKSUM,
    Entry,
    LogPosition,
    entry_bytes,
    entry_position,
    is_intact,
    read_genesis,
)
from dkv.raft import configuration
from dkv.raft.configuration import initial_configuration
from dkv.raft.core import RecoveredState
from dkv.raft.log_size import LogSize
from dkv.release import BOOTSTRAP_LEVEL, MIN_SUPPORTED_LEVEL
from dkv_actors.storage.interfaces import (
    HardState,
    LogStore,
    Watermark,
    WatermarkStore,
    rebase_hard_state,
)

EMPTY_WATERMARK = Watermark(0, 0, NO_CHECKSUM, 0, 0)


class Recovered(NamedTuple):
    """What was read from a directory that passed all checks."""

    hard_state: HardState
    watermark: Watermark
    last: LogPosition
    recent: tuple[LogPosition, ...]  # entries after the watermark's
    config_indexes: tuple[int, ...]  # the indexes of entries that change the configuration
    start: RecoveredState
    seed: ClusterSeed
    limits: ClusterLimits


def create(
    log_store: LogStore, watermark_store: WatermarkStore, hard: HardState, first: Entry
) -> None:
    """Create the log of a new directory: disk id, hard state and first entry in one transaction.

    The watermark is written first. As long as it records no entry and no promise, an interrupted
    creation may be started again, because this node has sent nothing yet. Raises `Fault` if the
    watermark shows that there was a log.
    """
    watermark = watermark_store.read()
    if watermark not in (None, EMPTY_WATERMARK):
        raise _fault("the log is gone, but the file 'watermark' shows that it had entries")
    watermark_store.write(EMPTY_WATERMARK)
    log_store.create(hard, (first,))


def verify(log_store: LogStore, watermark_store: WatermarkStore, meta: Meta) -> Recovered:
    """Check the directory and return its content. Raises `Fault` that says what does not fit."""
    hard = log_store.hard_state()
    assert hard is not None, "a directory is created before it is examined"
    watermark = watermark_store.read()
    if watermark is None:
        raise _fault(
            "the file 'watermark' is missing or damaged, so the node cannot tell whether its log "
            "is complete"
        )
    _compare_promises(hard, watermark)
    reader = _read(log_store, hard, watermark, meta)
    _check_feature_level(reader, meta)
    if _ends_before_state(reader, meta):
        hard = _begin_after_state(log_store, hard, meta)
        reader = _read(log_store, hard, watermark, meta)
    _check_state(hard, meta, reader.at_applied)
    seed, limits = read_seed(hard)
    return Recovered(
        hard,
        watermark,
        reader.last,
        tuple(entry_position(e) for e in reader.entries if e.index > watermark.index),
        tuple(reader.configuring),
        reader.start(meta, seed),
        seed,
        limits,
    )


def read_seed(hard: HardState) -> tuple[ClusterSeed, ClusterLimits]:
    """The seed and the limits of the cluster for which a directory was created."""
    return read_genesis(Entry(1, 0, 0, 0, 0, hard.genesis, hard.genesis_checksum))


def _read(log_store: LogStore, hard: HardState, watermark: Watermark, meta: Meta) -> "_LogReader":
    reader = _LogReader(hard, watermark, meta.applied_index)
    for entry in log_store.entries(hard.base.index + 1, 2**62):
        reader.read(entry)
    if reader.last.index < watermark.index:
        raise _fault(
            f"the log ends at entry {reader.last.index}, but the file 'watermark' shows that it "
            f"had entry {watermark.index}: acknowledged entries are lost"
        )
    return reader


def _check_feature_level(reader: "_LogReader", meta: Meta) -> None:
    """Refuse a directory whose state machine would have to apply entries at an obsolete level."""
    if meta.feature_level >= MIN_SUPPORTED_LEVEL:
        return  # The log may still contain older entries, but they are already applied.
    # A new or restored state is at the first level, and then the log decides.
    log_is_obsolete = any(config.has_obsolete_level for config in reader.config_history)
    if meta.feature_level > BOOTSTRAP_LEVEL or log_is_obsolete:
        raise ObsoleteFeatureLevelError("the data directory")


def _ends_before_state(reader: "_LogReader", meta: Meta) -> bool:
    """Whether state.db was installed from a snapshot, and the node ended before the log was emptied
    for it. (The watermark's entry is committed. If that entry were newer than the state, the log
    would hold the state's entry too.)"""
    if (
        not meta.snapshot_index
        or meta.snapshot_index != meta.applied_index
        or meta.disk_id != reader.hard.disk_id
    ):
        return False
    held = reader.at_applied == (meta.applied_index, meta.term, meta.checksum)
    newer = meta.applied_index > max(reader.hard.base.index, reader.watermark.index)
    return newer and not held


def _begin_after_state(log_store: LogStore, hard: HardState, meta: Meta) -> HardState:
    base = LogPosition(meta.applied_index, meta.term, meta.checksum)
    hard = rebase_hard_state(hard, base, meta.cluster_time_ms, meta.configuration)
    log_store.replace(1, ())
    log_store.set_hard_state(hard)
    log_store.commit()
    return hard


def _compare_promises(hard: HardState, watermark: Watermark) -> None:
    if hard.term > watermark.current_term:
        return  # a crash between the commit and the watermark's write: no letter was sent yet
    if hard.term == watermark.current_term and watermark.voted_for in (0, hard.voted_for):
        return
    raise _fault(
        f"the log's term and vote (term {hard.term}) are older than those in the file 'watermark' "
        f"(term {watermark.current_term}): log.db was replaced by an older copy"
    )


class _LogReader:
    """Reads the log once: verifies the chain, and collects what consensus needs to start."""

    def __init__(self, hard: HardState, watermark: Watermark, applied: int) -> None:
        self.hard = hard
        self.watermark = watermark
        self.last = hard.base
        self.tick = hard.base_cluster_time_ms
        self.entries: list[Entry] = []  # from the watermark's entry on
        self.runs: list[tuple[int, int]] = []
        self.config_history = [hard.configuration()]
        self.configuring: list[int] = []
        self.log_size = LogSize()
        self.at_applied = hard.base if applied == hard.base.index else None
        self._applied = applied

    def read(self, entry: Entry) -> None:
        if entry.index != self.last.index + 1 or not is_intact(entry, self.last.checksum):
            raise _fault(f"entry {self.last.index + 1} of the log is missing or damaged")
        if not self.runs or self.runs[-1][1] != entry.term:
            self.runs.append((entry.index, entry.term))
        if entry.index == self.watermark.index and entry_position(entry) != self.watermark[:3]:
            raise _fault(
                f"entry {entry.index} of the log is not the one that the file 'watermark' names"
            )
        if entry.index >= self.watermark.index:
            self.entries.append(entry)
        if entry.kind in CONFIGURATION_KINDS:
            self.configuring.append(entry.index)
            self.config_history.append(configuration.apply_entry(entry, self.config_history[-1]))
        self.log_size.add(entry.index, entry_bytes(entry))
        self.last = entry_position(entry)
        self.tick = entry.cluster_time_ms
        if entry.index == self._applied:
            self.at_applied = self.last

    def start(self, meta: Meta, seed: ClusterSeed) -> RecoveredState:
        hard = self.hard
        if not self.config_history[0].is_formed:
            self.config_history[0] = initial_configuration(seed.names)
        return RecoveredState(
            name=hard.name,
            disk_id=hard.disk_id,
            joining=hard.joining,
            term=hard.term,
            voted_for=hard.voted_for,
            base=hard.base,
            term_runs=tuple(self.runs),
            entries=tuple(self.entries),
            config_history=tuple(self.config_history),
            commit_index=max(self.watermark.index, meta.applied_index),
            applied_index=meta.applied_index,
            cluster_time_ms=self.tick,
            segments=tuple(self.log_size.segments),
            acknowledged=self.watermark.acknowledged,
        )


def _check_state(hard: HardState, meta: Meta, held: LogPosition | None) -> None:
    """Compare state.db with the log. `held` is the log's entry at the index that state.db applied
    last."""
    if meta.disk_id != hard.disk_id:
        raise _fault("state.db and log.db come from different data directories")
    if meta.diverged:
        raise FatalError(
            ExitCode.DIVERGED,
            "this node's state differs from that of the majority, so it must not be used any more. "
            "Keep its data directory for inspection",
        )
    if meta.applied_index < hard.base.index:
        raise _fault(
            f"state.db ends at entry {meta.applied_index}, but the log begins after entry "
            f"{hard.base.index}: the entries in between are missing"
        )
    if meta.applied_index and held != (meta.applied_index, meta.term, meta.checksum):
        raise _fault(
            f"state.db has applied entry {meta.applied_index} of term {meta.term}, but the log does not "
            "have it: one of the two files was replaced by a copy from another time"
        )


def _fault(why: str) -> FatalError:
    return FatalError(
        ExitCode.STORAGE_FAULT,
        f"{why}. This disk may have lost data that it acknowledged, so the node does not start. "
        "The other nodes continue. Keep the data directory for inspection",
    )
