"""The `snapshot` operation, which reads a consistent backup in parts.

The first part fixes the backup's revision and carries everything other than key versions. The
versions up to that revision are immutable, so later writes do not affect the remaining parts.

The replica keeps no state between parts. Each request carries the client's position, so any replica
of the same incarnation that has caught up to the start of the backup can serve the next part.

With the argument `since`, the operation reads an incremental backup: only the versions after that
revision. A backup agent polls this every few seconds, so its cost depends only on what has changed.
"""

from functools import lru_cache
from hashlib import blake2b

from msgspec.structs import asdict, replace

from dkv._errors import Code
from dkv._limits import KIB, MIB
from dkv._protocol import ops
from dkv._protocol.errors import InvalidRequestError
from dkv._protocol.results import (
    BackupLease,
    BackupMetadata,
    ChangesMetadata,
    LeaseGroup,
    SnapshotResult,
)
from dkv_actors.core.kv.leases import LeaseRecord
from dkv_actors.core.kv.records import ACCESS_RECORD, FLOORS_RECORD, TERMS_RECORD
from dkv_actors.core.kv.response import pack_rejection, pack_response
from dkv_actors.core.kv.state import State
from dkv_actors.core.kv.steps import KEYS_PER_STEP, STEP_US, TURN_WORK_US, Steps, run_to_completion
from dkv_actors.core.kv.store import SUM_MASK
from dkv_actors.core.kv.version import Version, last_compacted_id, last_id_in, version_bytes
from dkv_actors.core.messages.messages import CHUNK_BYTES

# A backup gets about one part per turn, so a part must hold more than a turn's writes. Small
# versions take more CPU time per byte, both to write and to read, so their parts stay small.
_PART_BYTES = 2 * MIB
# A part must cross a link of 10 Mbit/s before the connection's heartbeat times out.
_MAX_PART_BYTES = 3 * MIB
_SMALL_VERSION_BYTES = 2 * KIB
_LEASE_BYTES = 14  # A serialized id, and a TTL of up to 49 days.
_EXPIRED_MESSAGE = (
    "revisions needed by the backup were compacted while it was running; start the backup again. "
    "If this keeps happening, check the node's free disk space, or raise --history-versions-max "
    "and --history-bytes-max"
)


def read_backup_part(state: State, op: ops.Snapshot) -> Steps[bytes]:
    """Return the serialized response with a backup's next part. Revision 0 starts a new backup.

    Raises:
        InvalidRequestError: This replica cannot continue the backup.
    """
    revision = op.revision
    # A request for a later part repeats the fields of the metadata that identify the backup.
    # `after` is the id of the last version received. Ids ascend in write order.
    if op.cluster_id not in (b"", state.incarnation.cluster_id):
        raise InvalidRequestError(
            Code.BAD_REQUEST, "cannot continue a backup that was started on a different cluster"
        )
    if op.applied_index > state.applied_index or revision > state.revision:
        message = (
            "this node is too far behind to continue the backup (applied index "
            f"{state.applied_index}, revision {state.revision})"
        )
        raise InvalidRequestError(Code.FUTURE_REVISION, message)
    if op.since is not None:
        return _read_changes(state, op, op.since)
    if not revision:
        return (yield from _read_first_part(state))
    if state.highest_purged_since(last_compacted_id(op.compact_revision)) > op.after:
        # A compaction since the backup began may have deleted versions that are not sent yet.
        raise InvalidRequestError(Code.COMPACTED, _EXPIRED_MESSAGE)
    versions = _scan_part(state, op.after, last_id_in(revision), _MAX_PART_BYTES)
    return _pack_part(state, state.revision, versions, None)


def _read_first_part(state: State) -> Steps[bytes]:
    # Everything is read or copied before the first yield, after which the state may change.
    metadata = replace(
        _metadata_without_leases(state),
        last_write_ms=_write_time_ms(state, state.revision),
        terms=state.records.get(TERMS_RECORD),
    )
    lease_bytes = _LEASE_BYTES * len(state.leases.by_id)
    metadata_bytes = len(metadata.access) + len(metadata.floors) + lease_bytes
    versions = _scan_part(state, 0, state.last_id, _MAX_PART_BYTES - metadata_bytes)
    metadata = yield from _add_leases(state, metadata)
    # Encoding the metadata is slow, so count it as a full time slice of the event loop.
    state.budget.charge(TURN_WORK_US)
    return _pack_part(state, metadata.revision, versions, metadata)


def reject_expired_backup(state: State) -> Steps[bytes]:
    """Return the serialized response for a full backup whose versions may have been purged."""
    yield from ()
    return pack_rejection(Code.COMPACTED, state.revision, _EXPIRED_MESSAGE)


def is_past_last_part(state: State, op: ops.Snapshot) -> bool:
    """Return whether a request gets the empty part that ends a full backup."""
    after_id = op.after if op.revision else 0
    last_id = last_id_in(min(op.revision or state.revision, state.revision))
    return after_id >= last_id or not state.store.scan(after_id, 1, last_id)


def _read_changes(state: State, op: ops.Snapshot, since: int) -> bytes:
    last_id = last_id_in(op.revision or state.revision)
    after_id = max(last_id_in(since), op.after)
    # Compaction keeps all versions of the compacted revision itself.
    is_compacted = after_id < min(last_id_in(state.compacted_revision - 1), last_id)
    if is_compacted or state.incarnation.gaps.is_lost(since):
        message = f"the changes after revision {since} have been compacted; take a full backup"
        raise InvalidRequestError(Code.COMPACTED, message)
    versions = _scan_part(state, after_id, last_id, _MAX_PART_BYTES)
    access = state.records.get(ACCESS_RECORD)
    tag = access_rules_tag(access)
    history = state.keys.usage.history_after(last_id_in(since))
    leases = _leases_used_by(state, versions)
    metadata = ChangesMetadata(
        cluster_id=state.incarnation.cluster_id,
        applied_index=state.applied_index,
        revision=state.revision,
        compact_revision=state.compacted_revision,
        last_write_ms=_write_time_ms(state, state.revision),
        since_timestamp_ms=_write_time_ms(state, since),
        leases=[
            BackupLease(lease, record.ttl_ms, record.owner) for lease, record in leases.items()
        ],
        access_tag=tag,
        access=None if tag == op.access_tag else access,
        history_versions=history.versions,
        history_bytes=history.bytes,
        terms=state.records.get(TERMS_RECORD),
        feature_level=state.feature_level,
        keeping_leases=tuple(lease for lease, record in leases.items() if record.keeps_keys),
        floors=_pack_floors(state),
    )
    return _pack_part(state, state.revision, versions, metadata)


def _scan_part(state: State, after_id: int, last_id: int, max_bytes: int) -> list[Version]:
    versions: list[Version] = []
    size = 0
    while after_id < last_id and (batch := state.store.scan(after_id, CHUNK_BYTES, last_id)):
        size += sum(map(version_bytes, batch))
        if versions and size > max_bytes:
            break
        versions += batch
        after_id = batch[-1].id
        if size >= _PART_BYTES or size < len(versions) * _SMALL_VERSION_BYTES:
            break
    state.budget.charge(size // KIB)
    return versions


@lru_cache(maxsize=1)
def access_rules_tag(access: bytes) -> str:
    """Return a fingerprint of serialized access rules, as 16 hexadecimal digits."""
    return blake2b(access, digest_size=8).hexdigest()


def _write_time_ms(state: State, revision: int) -> int:
    """Return the Unix time of a revision's write, or 0 if the store has none of its versions."""
    if not 0 < revision <= state.revision:
        return 0
    versions = state.store.scan(last_id_in(revision - 1), 1, last_id_in(revision))
    return versions[0].timestamp_ms if versions else 0


def _leases_used_by(state: State, versions: list[Version]) -> dict[int, LeaseRecord]:
    lease_ids = {version.lease for version in versions if version.value is not None}
    return {
        lease: record
        for lease in sorted(lease_ids)
        if (record := state.leases.by_id.get(lease) or state.leases.recently_ended.get(lease))
    }


def _pack_part(
    state: State,
    revision: int,
    versions: list[Version],
    metadata: BackupMetadata | ChangesMetadata | None,
) -> bytes:
    # The budget counts estimated CPU time. Each version takes about a microsecond.
    state.budget.charge(len(versions))
    part = SnapshotResult(
        versions=versions,
        last_id=versions[-1].id if versions else 0,
        metadata=metadata and _to_wire(metadata),
    )
    return pack_response(revision, [part])


def _to_wire(metadata: BackupMetadata | ChangesMetadata) -> dict[str, object]:
    """Return the metadata's map, without the fields that the cluster's level does not have."""
    fields = asdict(metadata)
    if metadata.feature_level < ops.Take.kind.level:
        del fields["feature_level"], fields["keeping_leases"]
    if not metadata.floors:
        del fields["floors"]
    return fields


def backup_metadata(state: State) -> BackupMetadata:
    """Return the header for a backup of the current state."""
    return run_to_completion(_add_leases(state, _metadata_without_leases(state)))


def _add_leases(state: State, metadata: BackupMetadata) -> Steps[BackupMetadata]:
    """Add the leases as they are at the first step. The client sorts them."""
    leases: dict[str, LeaseGroup] = {}
    unused_leases: dict[str, LeaseGroup] = {}
    keeping_leases = []
    can_keep_keys = state.can_keep_keys
    used_ids = state.leased_keys.copy_lease_ids()
    for count, (lease, record) in enumerate(state.leases.by_id.copy().items(), 1):
        groups = leases if lease in used_ids else unused_leases
        group = groups.get(record.owner)
        if group is None:
            group = groups[record.owner] = LeaseGroup(record.owner, [], [])
        group.ids.append(lease)
        group.ttls_ms.append(record.ttl_ms)
        if record.keeps_keys and can_keep_keys and lease in used_ids:
            keeping_leases.append(lease)
        if not count % KEYS_PER_STEP:
            state.budget.charge(STEP_US)
            yield
    return replace(
        metadata,
        leases=[*leases.values()],
        unused_leases=[*unused_leases.values()],
        keeping_leases=tuple(sorted(keeping_leases)),
    )


def _metadata_without_leases(state: State) -> BackupMetadata:
    return BackupMetadata(
        cluster_id=state.incarnation.cluster_id,
        applied_index=state.applied_index,
        term=state.term,
        revision=state.revision,
        compact_revision=state.compacted_revision,
        id_sum=state.id_sum & SUM_MASK,
        state_hash=state.state_hash & SUM_MASK,
        session_count=len(state.sessions),
        access=state.records.get(ACCESS_RECORD),
        gaps=state.incarnation.gaps.ranges,
        leases=[],
        unused_leases=[],
        feature_level=state.feature_level,
        floors=_pack_floors(state),
    )


def _pack_floors(state: State) -> bytes:
    return state.records.get(FLOORS_RECORD) if state.long_history else b""
