"""A backup's download reports its progress, and continues on a lagging node."""

import io
from typing import Any
from unittest.mock import Mock

import pytest

from dkv._errors import Code, request_error
from dkv._limits import MAX_SUB_REVISIONS
from dkv._protocol import ops
from dkv._protocol.results import BackupMetadata, SnapshotResult
from dkv.client._engine.calls import CallSpec
from dkv.testing import MemoryCluster
from dkv_actors.core.kv.version import Version
from dkv_services.backup.download import SnapshotDownload, fetch_versions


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
    kv._read_pages.return_value = (part for part in (*other_parts, SnapshotResult([], 0, {})))
    on_progress = Mock()
    list(fetch_versions(kv, first_part, on_progress))
    assert [call.args[1:] for call in on_progress.call_args_list] == [
        (20, 100),
        (50, 100),
        (100, 100),
    ]


def test_only_a_lagging_node_gets_a_linearizable_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dkv_actors.core.kv.reads.backup.CHUNK_BYTES", 1)
    with MemoryCluster() as cluster:
        kv = cluster.client()
        for number in range(8):
            kv.put(str(number), "v")
        download = SnapshotDownload(kv)
        call = kv._call
        reads = []

        def lag_once(request: CallSpec[Any], timeout: float | None = None) -> Any:
            is_serializable = ops.Snapshot.from_wire(request.op).serializable
            reads.append("early" if request.early else "local" if is_serializable else "linear")
            if len(reads) == 3:
                raise request_error(Code.FUTURE_REVISION, "behind", "no")
            return call(request, timeout)

        monkeypatch.setattr(kv, "_call", lag_once)
        assert download.save(io.BytesIO()).keys == 8
    assert reads == ["local", "local", "early", "linear", "local", "local", *["early"] * 3]
