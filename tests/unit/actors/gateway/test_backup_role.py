"""The backup role can take backups and view the cluster's status, but cannot read keys."""

import io

import pytest

from dkv._errors import Denied
from dkv.testing import MemoryCluster
from dkv_services.backup.download import SnapshotDownload, fetch_changes, fetch_head


def test_backup_role_takes_backups_until_it_is_revoked() -> None:
    with MemoryCluster() as cluster:
        cluster.client().put("secret", "v")
        agent = cluster.client(name="agent", role="backup")
        summary = SnapshotDownload(agent).save(io.BytesIO())
        assert summary.keys == 1
        assert len(fetch_changes(agent, 0, cluster=summary.header.cluster_id).versions) == 1
        with pytest.raises(Denied, match="no read access"):
            agent.get("secret")
        cluster.revoke("agent")
        with pytest.raises(Denied, match="revoked"):
            fetch_head(agent)


def test_writer_cannot_take_backups() -> None:
    with MemoryCluster() as cluster, pytest.raises(Denied, match="backup or admin role"):
        fetch_head(cluster.client(name="app", role="writer"))
