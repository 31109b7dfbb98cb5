"""Creates the data directory of one member of a new cluster from a backup.

The new cluster's id includes a random restore id, so members of other clusters never talk to it.
The restored log starts after the backup's last entry, as if it had been compacted. The other
members start empty, and therefore receive the state as a snapshot (see `member`).

The state is restored as follows:

* Keys, users, roles and certificate revocations are restored.
* The long history is restored, unless the new cluster has it turned off, or starts below feature
  level 8. Its members determine that level, not the backup.
* Leases that have keys are restored with their full TTL, or with 60 s if they ended before the
  backup agent saw them. Others expire, and keys that were attached after the backup are gone.
  Leases that keep their keys still do, unless the new cluster starts below feature level 7.
* Sessions are not restored, and their clients get `session_lost`: the responses since the backup
  are gone, so retries could not be deduplicated. New session ids come from a range that no other
  cluster uses, derived from its id and a random number that the first leader chooses.
* The revision jumps ahead, because revisions serve as fencing tokens and the old cluster may have
  issued many since the backup. This module makes only a provisional jump, because the cluster
  may start much later. The final revision is derived later, from the first leader's clock.

That clock's error must be much smaller than the time since the previous restore. If the clock
yields less than the backup's revision, or is past 2088, the revision grows by at least a billion
instead. It may then stay below those of a previous restore.

The revisions that the jump skips are *lost*, and do not count towards `dkvctl compact --keep`:

* A read or watch from a revision in the backup succeeds, and so does a watch from the next.
* A read at a lost revision fails with `compacted`. So does a watch that resumes after one, and any
  cursor or page token of the old cluster.
* A compaction at a lost revision compacts up to the backup's revision.
"""

from collections.abc import Iterable
from contextlib import ExitStack, closing
from pathlib import Path
from random import Random

from dkv._errors import Misconfigured
from dkv._ids import ClusterSeed, generate_id
from dkv_actors.core.kv.access import unpack_access
from dkv_actors.core.kv.leases import LeaseRecord, Leases
from dkv_actors.core.kv.records import ACCESS_RECORD, FLOORS_RECORD, GAPS_RECORD, Records
from dkv_actors.core.kv.revision_gaps import MAX_RESTORABLE_REVISION, RevisionGaps, provisional_gap
from dkv_actors.core.kv.store import STATE_COMMIT_BYTES, Meta, Store
from dkv_actors.core.kv.version import Version, version_bytes
from dkv_actors.core.limits import INITIAL_REVISION
from dkv_actors.core.log_store import (
    DIRECTORY_FORMAT,
    HardState,
    LogStore,
    Watermark,
    WatermarkStore,
)
from dkv_actors.core.messages.entries import LogPosition, genesis
from dkv_actors.runtime.storage import restore_marker
from dkv_actors.runtime.storage.data_dir import DataDirectory
from dkv_actors.runtime.storage.errors import storage_errors
from dkv_services.backup.file_format import BackupSummary

# The base must lie beyond the genesis entry, or an empty member's log would seem to be up to date.
_MIN_BASE_INDEX = 2


def restore(
    directory: Path,
    name: str,
    seed: ClusterSeed,
    summary: BackupSummary,
    parts: Iterable[list[Version]],
    rng: Random,
) -> None:
    """Create a data directory from a backup. A failure leaves it marked as unfinished.

    Args:
        directory: The data directory to create.
        name: The member's name.
        seed: The identity of the new cluster.
        summary: The backup's verified metadata.
        parts: The backup's key versions, in batches and in ascending order.
        rng: Generates the disk id.

    Raises:
        Misconfigured: The directory may contain other data, or the backup exceeds a limit.
        FatalError: The directory is in use or cannot be written.
    """
    if not 0 <= summary.header.revision <= summary.highest_revision <= MAX_RESTORABLE_REVISION:
        raise Misconfigured(
            f"cannot restore the backup: its revision {summary.highest_revision} is outside the "
            f"supported range (0 to {MAX_RESTORABLE_REVISION}); use an older backup, or copy the "
            "keys with `dkvctl export FILE` and `dkvctl import FILE`"
        )
    data_directory = DataDirectory(directory, create_parents=True)
    with closing(data_directory), storage_errors(directory):
        restore_marker.create(directory)
        try:
            _fill_directory(data_directory, name, seed, summary, parts, generate_id(rng))
        except BaseException:
            restore_marker.discard_files(directory)
            raise
        restore_marker.remove(directory)


def begin_restore(directory: Path) -> None:
    """Mark the directory as unfinished. Call this before anything else that may fail.

    Raises:
        Misconfigured: The directory may contain data.
        FatalError: The directory is in use or cannot be written.
    """
    with closing(DataDirectory(directory, create_parents=True)), storage_errors(directory):
        restore_marker.create(directory)


def _fill_directory(
    data_directory: DataDirectory,
    name: str,
    seed: ClusterSeed,
    summary: BackupSummary,
    parts: Iterable[list[Version]],
    disk_id: int,
) -> None:
    with ExitStack() as exit_stack:
        log_store = data_directory.log_store()
        watermark_store = data_directory.watermark_store()
        state_store = data_directory.state_store(disk_id)
        for store in (log_store, watermark_store, state_store):
            exit_stack.callback(store.close)
        write_state(state_store, seed, summary, parts)
        create_log(log_store, watermark_store, name, disk_id, seed, summary)


def _provisional_revision(summary: BackupSummary) -> int:
    if summary.is_final:
        return max(summary.header.revision, INITIAL_REVISION)
    return _provisional_gaps(summary).ranges[-1].last


def _provisional_gaps(summary: BackupSummary) -> RevisionGaps:
    if summary.is_final:
        return RevisionGaps(summary.gaps)
    jump = provisional_gap(summary.header.revision, summary.highest_revision)
    return RevisionGaps((*summary.gaps, jump))


def base_position(seed: ClusterSeed, summary: BackupSummary) -> LogPosition:
    """Return the position after which the new cluster's log starts."""
    header = summary.header
    index = max(header.applied_index, _MIN_BASE_INDEX)
    return LogPosition(index, header.term, genesis(seed).checksum)


def write_state(
    store: Store, seed: ClusterSeed, summary: BackupSummary, parts: Iterable[list[Version]]
) -> None:
    """Write the backup into an empty store. `restore` describes the arguments.

    A crash between two commits leaves a partial state. That is safe, because the log is written
    last, and a node refuses to start from a state without a log.
    """
    initial_meta = store.meta()
    size = 0
    for versions in parts:
        for version in versions:
            store.add(version)
            size += version_bytes(version)
        if size >= STATE_COMMIT_BYTES:
            size = 0
            store.commit(initial_meta, (), ())
    # Leases and access rules are stored as records, separately from the keys. Each lease gets its
    # full TTL, counted from the backup's time on the cluster's replicated clock.
    records = Records({})
    records.put(GAPS_RECORD, _provisional_gaps(summary))
    leases = Leases(records)
    keeping_leases = frozenset(summary.header.keeping_leases)
    for lease, ttl_ms, owner in summary.header.leases:
        deadline = summary.cluster_time_ms + ttl_ms
        leases.set(lease, LeaseRecord(ttl_ms, deadline, owner, lease in keeping_leases))
    if summary.header.access:
        records.put(ACCESS_RECORD, unpack_access(summary.header.access))
    if summary.header.floors:
        records.put(FLOORS_RECORD, summary.header.read_floors())
    meta = _restored_meta(initial_meta.disk_id, seed, summary)._replace(
        record_sum=records.checksum()
    )
    store.commit(meta, *records.take_changes())
    store.poll_commit(wait=True)


def _restored_meta(disk_id: int, seed: ClusterSeed, summary: BackupSummary) -> Meta:
    header = summary.header
    base = base_position(seed, summary)
    return Meta(
        disk_id=disk_id,
        applied_index=base.index,
        term=base.term,
        checksum=base.checksum,
        revision=_provisional_revision(summary),
        compacted_revision=header.compact_revision,
        cluster_time_ms=summary.cluster_time_ms,
        id_sum=summary.id_sum,
        state_hash=header.state_hash,
        last_session_id=_session_id_base(seed),
    )


def _session_id_base(seed: ClusterSeed) -> int:
    """Derive from the cluster id the 62-bit number after which session ids start."""
    return int.from_bytes(seed.cluster_id()[:8]) >> 2


def create_log(
    log_store: LogStore,
    watermark_store: WatermarkStore,
    name: str,
    disk_id: int,
    seed: ClusterSeed,
    summary: BackupSummary,
) -> None:
    """Write the watermark and an empty log that starts after `base_position`.

    This makes the directory usable by a node, so it must be the last step of a restore.
    """
    base = base_position(seed, summary)
    genesis_entry = genesis(seed)
    watermark_store.write(
        Watermark(
            index=base.index,
            term=base.term,
            checksum=base.checksum,
            current_term=base.term,
            voted_for=0,
        )
    )
    hard_state = HardState(
        format=DIRECTORY_FORMAT,
        name=name,
        disk_id=disk_id,
        joining=False,
        genesis=genesis_entry.payload,
        genesis_checksum=genesis_entry.checksum,
        term=base.term,
        base=base,
        base_cluster_time_ms=summary.cluster_time_ms,
    )
    log_store.create(hard_state, ())
