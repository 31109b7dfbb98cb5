"""Creates a member's data directory from a backup. All such members form a new cluster.

The new cluster has an id of its own (a salt is part of it), so members of the old cluster never
talk to it. It forms like any other: all its members must vote once. Its log begins after the entry
of the backup, with the state as of there. In place of that entry's checksum it uses the checksum of
the first entry, which covers the salt and the backup's hash. So directories that were made from
different backups, or with different salts, refuse each other.

Sessions are not restored: a client that continues one gets `session_lost`. Their answers after the
backup are lost, so nobody could tell whether a retry was executed before. New session numbers begin
in a range that no other cluster uses. The nonce chooses it when the cluster opens
(`dkv.kv.incarnation`), together with the salt.

Leases begin with their full TTL. The revision jumps ahead, because revisions are fencing tokens,
and the old cluster may have handed out many after the backup (`dkv.kv.revision_gaps`).

Grants and revocations are restored.

The same restore may be repeated. The file `unfinished` is in the directory while the state is being
written, so the rest of a killed restore can be deleted safely. A directory that the same restore
has completed is left as it is.
"""

from collections.abc import Iterable
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from random import Random

from dkv.backup.file_format import Contents
from dkv.errors import FatalError, Misconfigured
from dkv.host.files import sync_directory
from dkv.ids import ClusterSeed, generate_id
from dkv.kv.access import unpack_access
from dkv.kv.leases import LeaseRecord, Leases
from dkv.kv.records import ACCESS_RECORD, Records
from dkv.kv.revision_gaps import MAX_RESTORABLE_REVISION, Gap, RevisionGaps, fallback_revision
from dkv.kv.store import STATE_COMMIT_BYTES, Meta, Store
from dkv.kv.version import Version, version_bytes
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

_UNFINISHED = "unfinished"


def restore(
    directory: Path,
    name: str,
    seed: ClusterSeed,
    contents: Contents,
    parts: Iterable[list[Version]],
    rng: Random,
) -> bool:
    """Create the data directory `directory` of member `name`. Returns False if the same restore has
    created it before. Raises `Misconfigured` if it may contain a node's data, `Fault` if it cannot
    be written. After a failure the folder is as it was."""
    if not 0 <= contents.origin.revision <= MAX_RESTORABLE_REVISION:
        raise Misconfigured(
            f"the backup is at revision {contents.origin.revision}, which leaves no room for new "
            "revisions: use an older backup, or move the keys with `dkvctl export` and `import`"
        )
    was_there = directory.exists()
    with closing(DataDirectory(directory)) as data_directory:
        if (directory / _UNFINISHED).exists():
            _clear_locked(directory)
        if _was_made(data_directory, name, seed, contents):
            return False
        check_no_node_files(directory)
        try:
            _fill_directory(data_directory, name, seed, contents, parts, generate_id(rng))
        except BaseException as error:
            _undo(directory, was_there=was_there)
            if isinstance(error, SqliteStateStore.errors):
                raise storage_error(directory, error) from error
            raise
    return True


def clear_if_unused(directory: Path) -> bool:
    """Whether no node has data in this folder. If so, delete what a killed restore or a node that
    waited to join has left there. A folder that is in use or cannot be read counts as a node's."""
    if not list_node_files(directory):
        return True
    with suppress(FatalError), closing(DataDirectory(directory)):
        return _clear_locked(directory)
    return False


def _clear_locked(directory: Path) -> bool:
    """`clear_if_unused` for a folder that this process has locked. The file `unfinished` excuses a
    state, but never a log or a watermark: a node may have started beside that file."""
    if any(directory.glob("state*.db*")) and not (directory / _UNFINISHED).exists():
        return False
    with (
        closing(SqliteLogStore(directory / "log.db")) as log,
        closing(FileWatermarkStore(directory / "watermark")) as mark,
    ):
        if log.hard_state() is not None or mark.read() not in (None, EMPTY_WATERMARK):
            return False
    _discard(directory)
    return True


def _undo(directory: Path, *, was_there: bool) -> None:
    """Remove everything that this restore has written. The folder must still be locked, so that no
    other process has written there."""
    _discard(directory)
    (directory / "lock").unlink()
    if not was_there:
        directory.rmdir()


def _discard(directory: Path) -> None:
    """Delete the files of an unfinished restore."""
    for path in (*list_node_files(directory), directory / _UNFINISHED):
        path.unlink(missing_ok=True)


def _was_made(
    data_directory: DataDirectory, name: str, seed: ClusterSeed, contents: Contents
) -> bool:
    """Whether the same restore has created this directory for this member. Its node may have run
    since."""
    if not (data_directory.path / "log.db").exists():
        return False
    try:
        with closing(data_directory.log_store()) as log_store:
            hard = log_store.hard_state()
    except FatalError:
        return False  # damaged or different, so not the result of this restore
    first = _genesis(seed, contents)
    return hard is not None and (hard.name, hard.genesis_checksum) == (name, first.checksum)


def _fill_directory(
    data_directory: DataDirectory,
    name: str,
    seed: ClusterSeed,
    contents: Contents,
    parts: Iterable[list[Version]],
    disk: int,
) -> None:
    unfinished = data_directory.path / _UNFINISHED
    unfinished.touch(mode=0o600)
    sync_directory(data_directory.path)
    with ExitStack() as opened:
        log_store = data_directory.log_store()
        watermark_store = data_directory.watermark_store()
        state_store = data_directory.state_store(disk)
        for store in (log_store, watermark_store, state_store):
            opened.callback(store.close)
        write_state(state_store, seed, contents, parts)
        unfinished.unlink()
        sync_directory(data_directory.path)  # before the log exists: with a log it is never deleted
        create_log(log_store, watermark_store, name, disk, seed, contents)


def _provisional_revision(seed: ClusterSeed, contents: Contents) -> int:
    return fallback_revision(contents.origin.revision, int.from_bytes(seed.cluster_id()))


def _genesis(seed: ClusterSeed, contents: Contents) -> Entry:
    jump = Gap(contents.origin.revision + 1, _provisional_revision(seed, contents) - 1)
    gaps = RevisionGaps((*contents.gaps, jump))
    return genesis(seed._replace(backup=contents.digest + gaps.pack()), contents.origin.limits)


def base_position(seed: ClusterSeed, contents: Contents) -> LogPosition:
    """The position after which the new cluster's log begins. It is the same on all members."""
    origin = contents.origin
    first = _genesis(seed, contents)
    return LogPosition(origin.index, origin.term, first.checksum)


def write_state(
    store: Store, seed: ClusterSeed, contents: Contents, parts: Iterable[list[Version]]
) -> None:
    """Write the state. It may be committed in steps, because no node starts without a log."""
    blank = store.meta()
    size = 0
    for versions in parts:
        for version in versions:
            store.add(version)
            size += version_bytes(version)
        if size >= STATE_COMMIT_BYTES:
            size = 0
            store.commit(blank, (), ())
    records = Records({})
    leases = Leases(records)
    for lease, ttl_ms, owner in contents.origin.leases:
        leases.set(lease, LeaseRecord(ttl_ms, contents.tick + ttl_ms, owner))
    if contents.origin.access:
        records.put(ACCESS_RECORD, unpack_access(contents.origin.access))
    meta = _meta(blank.disk_id, seed, contents)._replace(record_sum=records.checksum())
    store.commit(meta, *records.take_changes())
    store.poll_commit(wait=True)


def _meta(disk: int, seed: ClusterSeed, contents: Contents) -> Meta:
    origin = contents.origin
    base = base_position(seed, contents)
    return Meta(
        disk_id=disk,
        applied_index=base.index,
        term=base.term,
        checksum=base.checksum,
        revision=_provisional_revision(seed, contents),
        compacted_revision=origin.compacted,
        id_sum=contents.row_sum,
        state_hash=origin.state_hash,
        last_session_id=first_session(seed),
    )


def first_session(seed: ClusterSeed) -> int:
    """The number after which session numbers begin: some 62-bit number, from the cluster's id."""
    return int.from_bytes(seed.cluster_id()[:8]) >> 2


def create_log(
    log_store: LogStore,
    watermark_store: WatermarkStore,
    name: str,
    disk: int,
    seed: ClusterSeed,
    contents: Contents,
) -> None:
    """Write an empty log that begins after the base, and a watermark at the base. This makes the
    folder a data directory, so it must be the last step."""
    base = base_position(seed, contents)
    first = _genesis(seed, contents)
    watermark_store.write(Watermark(*base, base.term, 0))
    hard = HardState(
        format=DIRECTORY_FORMAT,
        name=name,
        disk_id=disk,
        joining=False,
        genesis=first.payload,
        genesis_checksum=first.checksum,
        term=base.term,
        base=base,
        base_cluster_time_ms=contents.tick,
    )
    log_store.create(hard, ())
