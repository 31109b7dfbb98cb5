"""Download a backup from a running cluster. `dkv.kv.reads.backup` is the server side.

A backup consists of all retained versions of all keys, and is downloaded in parts.
"""

from collections.abc import Callable, Iterator
from typing import IO

from dkv.backup.file_format import BackupSummary, parse_header, save_backup
from dkv.client import Client, SnapshotPart
from dkv.host.clock import now_ms
from dkv.kv.revision_gaps import gaps_from_pairs
from dkv.kv.version import Version
from dkv.limits import MAX_SUB_REVISIONS

ProgressCallback = Callable[[int, int, int], None]


def download_backup(kv: Client, file: IO[bytes], on_progress: ProgressCallback) -> BackupSummary:
    """Write a consistent, verified backup of the cluster.

    Args:
        kv: A client with the admin role.
        file: The output stream.
        on_progress: Called after each part with the number of versions saved, the number of
            revisions saved, and the total number of revisions.

    Raises:
        RequestError: A request failed.
        BackupError: The downloaded data is inconsistent.
    """
    first_part = kv.snapshot_part()
    header = parse_header(first_part["of"], now_ms())
    return save_backup(file, header, fetch_versions(kv, first_part, on_progress))


def fetch_versions(
    kv: Client, first_part: SnapshotPart, on_progress: ProgressCallback
) -> Iterator[list[Version]]:
    """Yield the versions of the first part, then request and yield each remaining part."""
    metadata = first_part["of"]  # This field describes the snapshot that the part belongs to.
    # Every request identifies the snapshot, so any node can serve the next part.
    snapshot_id = {name: metadata[name] for name in ("cluster", "index", "revision", "compacted")}
    # Restoring a cluster skips a range of revisions, a "gap". Gaps do not count as progress:
    # `count_through` counts only the revisions outside them, up to the given revision.
    gaps = gaps_from_pairs(metadata.get("gaps", ()))
    total_revisions = gaps.count_through(metadata["revision"])
    version_count = 0
    part = first_part
    while part["versions"]:
        yield [Version(*fields) for fields in part["versions"]]
        version_count += len(part["versions"])
        # "next" is a version id: revision * MAX_SUB_REVISIONS + sub-revision.
        saved_revisions = gaps.count_through(part["next"] // MAX_SUB_REVISIONS)
        on_progress(version_count, saved_revisions, total_revisions)
        part = kv.snapshot_part(**snapshot_id, after=part["next"])
