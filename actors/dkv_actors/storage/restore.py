"""Creates a member's data directory from a backup. The restored members form a new cluster.

The new cluster's id includes a salt, so members of the old cluster never talk to it. It bootstraps
like any other cluster: every member must vote once.

All members must be restored from the same backup with the same salt. Both go into the genesis
entry, which describes a cluster and is normally entry 1 of its log. A restored log starts after the
backup's last entry instead, and uses the genesis entry's checksum for that position. Members with
different backups or salts thus have different checksums, and reject each other.

The state is restored as follows:

* Keys, permission grants and certificate revocations are restored.
* Leases are restored with their full TTL.
* Sessions are not restored, and their clients get `session_lost`: the responses since the backup
  are gone, so retries could not be deduplicated. New session ids come from a range that no other
  cluster uses, derived from the salt and a random number that the first leader chooses.
* The revision jumps ahead, because revisions serve as fencing tokens and the old cluster may have
  issued many since the backup. The skipped range is a gap (`dkv.kv.revision_gaps`). This module
  makes only a provisional jump, because the cluster may start much later.
  The final revision is derived later, from the first leader's clock.

Restoring is idempotent. The marker file `unfinished` exists while the state is being written, so
that the leftovers of an interrupted restore can be deleted safely.
"""

from collections.abc import Iterable
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from random import Random

from dkv.backup.file_format import BackupSummary
from dkv.errors import FatalError, Misconfigured
from dkv.host.files import sync_directory
from dkv.ids import ClusterSeed, generate_id
from dkv.kv.access import unpack_access
from dkv.kv.leases import LeaseRecord, Leases
from dkv.kv.records import ACCESS_RECORD, GAPS_RECORD, Records
from dkv.kv.revision_gaps import MAX_RESTORABLE_REVISION, RevisionGaps, provisional_gap
from dkv.kv.store import STATE_COMMIT_BYTES, Meta, Store
from dkv.kv.version import Version, version_bytes
from dkv.limits import INITIAL_REVISION
from dkv.messages.entries import Entry, LogPosition, genesis
from dkv_actors.storage.data_dir import DataDirectory, check_no_node_files, list_node_files
from dkv_actors.storage.interfaces import (
    DIRECTORY_FORMAT,
    HardState,
    LogStore,
    Watermark,
    WatermarkStore,
)
from dkv_actors.storage.log_db import SqliteLogStore
from dkv_actors.storage.sqlite import storage_error
from dkv_actors.storage.start_checks import EMPTY_WATERMARK
from dkv_actors.storage.state_db import SqliteStateStore
from dkv_actors.storage.watermark import FileWatermarkStore

_MARKER_FILE = "unfinished"


def restore(
    directory: Path,
    name: str,
    seed: ClusterSeed,
    summary: BackupSummary,
    parts: Iterable[list[Version]],
    rng: Random,
) -> bool:
    """Create a data directory from a backup. A failure leaves the directory as it was.

    Args:
        directory: The data directory to create.
        name: The member's name.
        seed: The identity of the new cluster.
        summary: The backup's verified metadata.
        parts: The backup's key versions, in batches and in ascending order.
        rng: Generates the disk id.

    Returns:
        False if the same restore had already created the directory, otherwise True.

    Raises:
        Misconfigured: The directory may contain other data, or the backup's revision is too high.
        FatalError: The directory is in use or cannot be written.
    """
    if not 0 <= summary.header.revision <= summary.highest_revision <= MAX_RESTORABLE_REVISION:
        raise Misconfigured(
            f"cannot restore the backup: its revision {summary.highest_revision} is outside the "
            f"supported range (0 to {MAX_RESTORABLE_REVISION}); use an older backup, or copy the "
            "keys with `dkvctl export` and `dkvctl import`"
        )
    keep_directory = directory.exists()
    with closing(DataDirectory(directory)) as data_directory:
        if (directory / _MARKER_FILE).exists():
            _clear_locked(directory)
        if _is_already_restored(data_directory, name, seed, summary):
            return False
        check_no_node_files(directory)
        try:
            _fill_directory(data_directory, name, seed, summary, parts, generate_id(rng))
        except BaseException as error:
            _undo(directory, keep_directory=keep_directory)
            if isinstance(error, SqliteStateStore.errors):
                raise storage_error(directory, error) from error
            raise
    return True


def check_restorable_into(directory: Path) -> None:
    """Raise `Misconfigured` if a new restore would refuse the directory, without changing it."""
    if not (directory / _MARKER_FILE).exists():
        check_no_node_files(directory)


def clear_if_unused(directory: Path) -> bool:
    """Delete the leftovers of an interrupted restore or of a node that never joined.

    Returns:
        Whether the directory is now free of node data. False if it is locked or unreadable.
    """
    if not list_node_files(directory):
        return True
    with suppress(FatalError), closing(DataDirectory(directory)):
        return _clear_locked(directory)
    return False


def _clear_locked(directory: Path) -> bool:
    """Implement `clear_if_unused` for a directory that this process has locked.

    A state is deleted only if the marker file shows that its restore was interrupted. Even then, a
    node may have been started in the directory since. Such a node would have written the log, or
    the watermark file that records what the log must at least contain. So both must be empty.
    """
    if any(directory.glob("state*.db*")) and not (directory / _MARKER_FILE).exists():
        return False
    with (
        closing(SqliteLogStore(directory / "log.db")) as log,
        closing(FileWatermarkStore(directory / "watermark")) as watermark_store,
    ):
        if log.hard_state() is not None or watermark_store.read() not in (None, EMPTY_WATERMARK):
            return False
    _discard(directory)
    return True


def _undo(directory: Path, *, keep_directory: bool) -> None:
    """Remove what this restore has written. The directory must still be locked."""
    _discard(directory)
    (directory / "lock").unlink()
    if not keep_directory:
        directory.rmdir()


def _discard(directory: Path) -> None:
    """Delete the files of an unfinished restore."""
    for path in (*list_node_files(directory), directory / _MARKER_FILE):
        path.unlink(missing_ok=True)


def _is_already_restored(
    data_directory: DataDirectory, name: str, seed: ClusterSeed, summary: BackupSummary
) -> bool:
    """Return whether the same restore created this directory, even if its node has run since."""
    if not (data_directory.path / "log.db").exists():
        return False
    try:
        with closing(data_directory.log_store()) as log_store:
            hard_state = log_store.hard_state()
    except FatalError:
        return False  # A corrupt or incompatible log is not the result of this restore.
    genesis_entry = _genesis(seed, summary)
    return (
        hard_state is not None
        and hard_state.name == name
        and hard_state.genesis_checksum == genesis_entry.checksum
    )


def _fill_directory(
    data_directory: DataDirectory,
    name: str,
    seed: ClusterSeed,
    summary: BackupSummary,
    parts: Iterable[list[Version]],
    disk_id: int,
) -> None:
    marker = data_directory.path / _MARKER_FILE
    marker.touch(mode=0o600)
    sync_directory(data_directory.path)
    with ExitStack() as exit_stack:
        log_store = data_directory.log_store()
        watermark_store = data_directory.watermark_store()
        state_store = data_directory.state_store(disk_id)
        for store in (log_store, watermark_store, state_store):
            exit_stack.callback(store.close)
        write_state(state_store, seed, summary, parts)
        marker.unlink()
        # Once the log exists, the restore counts as complete, and nothing would remove a marker
        # that a crash has left behind. So make the marker's removal durable first.
        sync_directory(data_directory.path)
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


def _genesis(seed: ClusterSeed, summary: BackupSummary) -> Entry:
    return genesis(seed._replace(backup=summary.digest))


def base_position(seed: ClusterSeed, summary: BackupSummary) -> LogPosition:
    """Return the position after which the new cluster's log starts on every member."""
    header = summary.header
    genesis_entry = _genesis(seed, summary)
    return LogPosition(header.applied_index, header.term, genesis_entry.checksum)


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
    for lease, ttl_ms, owner in summary.header.leases:
        leases.set(lease, LeaseRecord(ttl_ms, summary.cluster_time_ms + ttl_ms, owner))
    if summary.header.access:
        records.put(ACCESS_RECORD, unpack_access(summary.header.access))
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
    genesis_entry = _genesis(seed, summary)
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
