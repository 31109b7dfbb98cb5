"""Tests for progress reporting while a backup is downloaded."""

from unittest.mock import Mock

from dkv._limits import MAX_SUB_REVISIONS
from dkv._protocol.results import BackupMetadata, SnapshotResult
from dkv.client._results import Response
from dkv_actors.core.kv.version import Version
from dkv_services.backup.download import fetch_versions


def test_progress_excludes_revisions_skipped_by_a_restore() -> None:
    # A restored cluster skips a range of revisions, called a gap. Here 40 revisions precede the gap
    # and 60 follow it, so the total is 100.
    gap_end = 10**14
    metadata = BackupMetadata(
        cluster_id=b"",
        applied_index=1,
        revision=gap_end + 60,
        compact_revision=0,
        gaps=((41, gap_end),),
        term=1,
        id_sum=0,
        state_hash=0,
        session_count=0,
        access=b"",
        leases=[],
        unused_leases=[],
    )
    version = (0,) * len(Version.__struct_fields__)
    first_part, *other_parts = [
        SnapshotResult([version], revision * MAX_SUB_REVISIONS, metadata)
        for revision in (20, gap_end + 10, gap_end + 60)
    ]
    kv = Mock()
    kv.execute.side_effect = [
        Response(part, 1) for part in (*other_parts, SnapshotResult([], 0, {}))
    ]
    on_progress = Mock()
    list(fetch_versions(kv, first_part, on_progress))
    assert [call.args[1:] for call in on_progress.call_args_list] == [
        (20, 100),
        (50, 100),
        (100, 100),
    ]
