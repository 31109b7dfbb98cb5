"""`MemoryCluster.compact` while a backup is running."""

import io

from dkv.testing import MemoryCluster
from dkv_actors.core.messages.messages import CHUNK_BYTES
from dkv_services.backup.download import SnapshotDownload, fetch_head


def test_compaction_does_not_wait_for_a_backup_to_time_out() -> None:
    with MemoryCluster() as cluster:
        kv = cluster.client(timeout=30)
        for _ in range(6):
            kv.put("k", bytes(CHUNK_BYTES // 2))
        download = SnapshotDownload(kv)
        cluster.compact()
        assert fetch_head(kv).compact_revision == 7
        assert download.save(io.BytesIO()).versions == 6
