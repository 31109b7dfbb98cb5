"""Download a backup from a running cluster. `dkv_actors.core.kv.reads.backup` is the server side.

A backup consists of all retained versions of all keys, and is downloaded in parts. An incremental
backup consists of the versions after a given revision.
"""

from collections.abc import Callable, Generator, Iterator
from contextlib import closing, suppress
from itertools import starmap
from typing import IO, Any, NamedTuple

from msgspec.structs import replace

from dkv._errors import Code, DkvError, RequestError
from dkv._host.clock import now_ms
from dkv._limits import INT_MAX, MAX_SUB_REVISIONS, MIB
from dkv._protocol import ops
from dkv._protocol.results import BackupLease, BackupMetadata, ChangesMetadata, SnapshotResult
from dkv.client import Client
from dkv.client._engine.calls import SERIALIZABLE, CallSpec
from dkv_actors.core.kv.reads.backup import access_rules_tag
from dkv_actors.core.kv.revision_gaps import gaps_from_pairs
from dkv_actors.core.kv.version import Version, version_bytes
from dkv_services.backup.file_format import BackupSummary, header_from_metadata, save_backup
from dkv_services.backup.lineage import cluster_lineage

ProgressCallback = Callable[[int, int, int], None]

_DEFAULT_CHANGES_BYTES = 16 * MIB
# The memory of a decoded version, beyond its serialized size.
_DECODED_VERSION_BYTES = 256
_ABANDON_TIMEOUT_S = 1.0


class ClusterChangedError(DkvError):
    """The cluster has been restored, recreated, or replaced with a copy of its data."""


class RolledBackError(DkvError):
    """The cluster no longer has a write that it had earlier, although its id is the same."""


class Changes(NamedTuple):
    """The changes in a range of revisions.

    Attributes:
        since: The revision before the range.
        revision: The last revision in the range, or `since` if nothing has been written.
        versions: All versions in the range, in order. Revision 1 may have none.
        leases: The leases that the versions use, unless the node has forgotten them.
        head: The state of the cluster when the download began, including its access rules.
        keeping_leases: The ids of those among `leases` that keep their keys.
    """

    since: int
    revision: int
    versions: list[Version]
    leases: tuple[BackupLease, ...]
    head: ChangesMetadata
    keeping_leases: tuple[int, ...] = ()

    @property
    def is_caught_up(self) -> bool:
        """Whether the range reaches the last write that was committed before the download."""
        return self.revision == self.head.revision


def _fetch_part(kv: Client, op: ops.Snapshot) -> SnapshotResult:
    if op.revision and not op.serializable:
        # The first part has fixed the content. A linearizable read would wait for all pending
        # writes, so the backup could not keep up with them. Only a lagging node needs one.
        try:
            return _fetch_part(kv, replace(op, serializable=True))
        except RequestError as error:
            if error.code is not Code.FUTURE_REVISION:
                raise
    return SnapshotResult.from_wire(kv.execute(op).result)


class SnapshotDownload:
    """A full backup whose header is known before its versions are downloaded.

    Args:
        kv: A client with the admin or backup role.
        consistency: The consistency of the read that fixes the revision. Default: the client's.

    Attributes:
        header: The backup's header.
        last_write_ms: The Unix time at which the backup's revision was written, or 0 if that
            is unknown, as in a new or newly restored cluster.
        access_tag: The fingerprint of `header.access`.
        terms: The cluster's recent terms, serialized.

    Raises:
        RequestError: The request for the first part failed.
    """

    def __init__(self, kv: Client, consistency: str | None = None) -> None:
        self._kv = kv
        serializable = (consistency or kv.consistency) == SERIALIZABLE
        self._first_part = _fetch_part(kv, ops.Snapshot(serializable=serializable))
        self._is_finished = not self._first_part.versions
        metadata = BackupMetadata.from_wire(self._first_part.metadata)
        self.header = header_from_metadata(metadata, now_ms())
        self.last_write_ms = metadata.last_write_ms
        self.terms = metadata.terms
        self.access_tag = access_rules_tag(self.header.access)

    def save(
        self, file: IO[bytes], on_progress: ProgressCallback = lambda *_counts: None
    ) -> BackupSummary:
        """Download, verify and write the backup, as described for `download_backup`."""
        with closing(self):
            return save_backup(file, self.header, self.versions(on_progress))

    def versions(self, on_progress: ProgressCallback) -> Iterator[list[Version]]:
        """Download the versions in batches, without verifying them."""
        yield from fetch_versions(self._kv, self._first_part, on_progress)
        self._is_finished = True

    def close(self) -> None:
        """End an unfinished download, so that the node stops keeping compacted versions for it."""
        if self._is_finished:
            return
        self._is_finished = True
        # The node also has a timeout, so a failure only delays the deletion.
        with suppress(DkvError):
            serializable = self._kv.consistency == SERIALIZABLE
            op = ops.Snapshot(
                revision=self.header.revision, after=INT_MAX - 1, serializable=serializable
            )
            self._kv.execute(op, timeout=_ABANDON_TIMEOUT_S)


def download_backup(kv: Client, file: IO[bytes], on_progress: ProgressCallback) -> BackupSummary:
    """Write a consistent, verified backup of the cluster.

    Args:
        kv: A client with the admin or backup role.
        file: The output stream.
        on_progress: Called after each part with the number of versions saved, the number of
            revisions saved, and the total number of revisions.

    Raises:
        RequestError: A request failed.
        BackupError: The downloaded data is inconsistent.
    """
    return SnapshotDownload(kv).save(file, on_progress)


def fetch_versions(
    kv: Client, first_part: SnapshotResult, on_progress: ProgressCallback
) -> Iterator[list[Version]]:
    """Yield the versions of the first part, then request and yield each remaining part."""
    metadata = BackupMetadata.from_wire(first_part.metadata)
    # Restoring a cluster skips a range of revisions, a "gap". Gaps do not count as progress:
    # `count_through` counts only the revisions outside them, up to the given revision.
    gaps = gaps_from_pairs(metadata.gaps)
    total_revisions = gaps.count_through(metadata.revision)
    version_count = 0
    with closing(_fetch_parts(kv, first_part, metadata)) as parts:
        for part in parts:
            if part.versions:
                yield list(starmap(Version, part.versions))
                version_count += len(part.versions)
                saved_revisions = gaps.count_through(part.last_id // MAX_SUB_REVISIONS)
                on_progress(version_count, saved_revisions, total_revisions)


def _fetch_parts(
    kv: Client, first_part: SnapshotResult, metadata: BackupMetadata
) -> Generator[SnapshotResult]:
    """Yield all parts of a full backup, of which the last is empty."""

    def call_after(part: SnapshotResult, *, serializable: bool = True) -> CallSpec[SnapshotResult]:
        # Every request identifies the snapshot, so another node can take over from a failed one.
        op = ops.Snapshot(
            cluster_id=metadata.cluster_id,
            applied_index=metadata.applied_index,
            revision=metadata.revision,
            compact_revision=metadata.compact_revision,
            after=part.last_id,
            serializable=serializable,
        )
        return CallSpec(op.to_wire(), lambda response: SnapshotResult.from_wire(response.result))

    def follow(part: SnapshotResult) -> CallSpec[SnapshotResult] | None:
        return call_after(part) if part.versions else None

    part = first_part
    yield part
    while part.versions:
        try:
            with closing(kv._read_pages(call_after(part), follow, None)) as parts:
                for part in parts:
                    yield part
        except RequestError as error:
            # As in `_fetch_part`, only a lagging node needs a linearizable read.
            if error.code is not Code.FUTURE_REVISION or kv.consistency == SERIALIZABLE:
                raise
            part = kv._call(call_after(part, serializable=False))
            yield part


def fetch_head(kv: Client, access_tag: str = "", since: int = INT_MAX) -> ChangesMetadata:
    """Return the cluster's id, current revision and access rules, with one cheap request.

    Args:
        kv: A client with the admin or backup role.
        access_tag: The tag of the access rules that the caller has, which are not sent again.
        since: The revision after which to measure the growth of the history.

    Raises:
        RequestError: The request failed.
    """
    _versions, head = _request_changes(kv, since=since, after=INT_MAX - 1, access_tag=access_tag)
    return head


def fetch_changes(
    kv: Client,
    since: int,
    *,
    cluster: bytes,
    since_timestamp_ms: int = 0,
    access_tag: str = "",
    max_bytes: int = _DEFAULT_CHANGES_BYTES,
) -> Changes:
    """Download the writes after a revision.

    Args:
        kv: A client with the admin or backup role.
        since: The last revision that the caller has.
        cluster: The id of the cluster that `since` came from.
        since_timestamp_ms: The `timestamp_ms` of that revision's versions, or 0 if unknown.
        access_tag: The tag of the access rules that the caller has, which are not sent again.
        max_bytes: Stop after the revision with which the versions take this much memory.

    Raises:
        ClusterChangedError: The cluster's id is not `cluster`, or it was replaced meanwhile.
        RolledBackError: The cluster has not reached `since`, or wrote it at a different time.
        Compacted: Some of the changes are no longer available.
        RequestError: A request failed.
    """
    part, head = _request_changes_of(kv, cluster, since=since, access_tag=access_tag)
    _check_history(head, since, since_timestamp_ms)
    leases = {record.lease: record for record in head.leases}
    keeping_leases = set(head.keeping_leases)
    versions: list[Version] = []

    def finish(revision: int) -> Changes:
        keeping = tuple(sorted(keeping_leases))
        return Changes(since, revision, versions, tuple(leases.values()), head, keeping)

    size = 0
    while part:
        for version in part:
            if size >= max_bytes and versions and version.revision != versions[-1].revision:
                return finish(versions[-1].revision)
            versions.append(version)
            size += version_bytes(version) + _DECODED_VERSION_BYTES
        part, metadata = _request_changes_of(
            kv,
            cluster,
            since=since,
            after=versions[-1].id,
            revision=head.revision,
            applied_index=head.applied_index,
            access_tag=head.access_tag,
        )
        check_continues(metadata, head.terms, head.applied_index)
        leases |= {record.lease: record for record in metadata.leases}
        keeping_leases.update(metadata.keeping_leases)
    return finish(head.revision)


def check_continues(head: ChangesMetadata, terms: bytes, log_index: int) -> None:
    """Raise `ClusterChangedError` unless `head` follows a state with these terms and this index."""
    if head.terms == terms:
        return
    term = cluster_lineage(head.cluster_id, terms).term
    if not cluster_lineage(head.cluster_id, head.terms).contains(term, log_index):
        raise ClusterChangedError("the cluster has been replaced with a copy of its data")


def _check_history(head: ChangesMetadata, since: int, since_timestamp_ms: int) -> None:
    # Terms do not reveal a rollback to a snapshot of memory, because no election follows it.
    is_rewritten = since_timestamp_ms and head.since_timestamp_ms not in (0, since_timestamp_ms)
    if head.revision < since or is_rewritten:
        raise RolledBackError(
            f"the cluster no longer has the write that was backed up as revision {since}; if its "
            "machines were rolled back to snapshots, back it up to a new location"
        )


def _request_changes_of(
    kv: Client, cluster: bytes, **fields: Any
) -> tuple[list[Version], ChangesMetadata]:
    try:
        return _request_changes(kv, cluster_id=cluster, **fields)
    except RequestError as error:
        if error.code is Code.BAD_REQUEST and (current := fetch_head(kv).cluster_id) != cluster:
            message = f"the cluster id has changed from {cluster.hex()} to {current.hex()}"
            raise ClusterChangedError(message) from error
        raise


def _request_changes(kv: Client, **fields: Any) -> tuple[list[Version], ChangesMetadata]:
    # With a serializable read, a partitioned node would report that nothing has changed.
    part = _fetch_part(kv, ops.Snapshot(**fields))
    return [Version(*row) for row in part.versions], ChangesMetadata.from_wire(part.metadata)
