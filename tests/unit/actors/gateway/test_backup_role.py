"""The backup role can take backups and view the cluster's status, and nothing else."""

import io
import json
from pathlib import Path

import pytest

from dkv.backup.download import SnapshotDownload, fetch_changes, fetch_head
from dkv.errors import Denied, Invalid
from dkv.packing import unpack
from dkv.protocol import ops
from dkv.protocol.ops import OPERATIONS
from dkv.testing import MemoryCluster
from tests.support.gateway_harness import GatewayHarness

VECTORS = Path(__file__).parents[4] / "docs" / "vectors"


def permitted_operations(role: str, **header: int) -> set[str]:
    """Send an example of every operation, and return those that the gateway does not deny."""
    frames = {
        vector["name"]: bytes.fromhex(vector["frame"])
        for path in VECTORS.glob("*.json")
        for vector in json.loads(path.read_text())
    }
    permitted = set()
    for name in OPERATIONS.keys() - {"authenticate"}:
        harness = GatewayHarness(secure=True)
        harness.authenticate("agent", role, "key")
        *_header, ops = unpack(frames[f"message: {name}"], use_list=False)
        harness.send(*ops, user="key", client=b"c1", **header)
        if harness.codes() != ["denied"] or harness.actor_messages:
            permitted.add(name)
    return permitted


def test_backup_role_permits_only_snapshots_and_status() -> None:
    assert permitted_operations("backup") == {"snapshot", "members", "member_list", "status"}
    assert permitted_operations("backup", session=1, first_sequence=1, lowest_sequence=1) == set()


@pytest.mark.parametrize("role", ["reader", "writer"])
def test_readers_and_writers_cannot_take_snapshots(role: str) -> None:
    assert "snapshot" not in permitted_operations(role)


def test_backup_role_ignores_grants_but_can_be_revoked() -> None:
    with MemoryCluster() as cluster:
        admin = cluster.client()
        admin.put("secret", "v")
        admin.execute(ops.AccessRequire(on=True))
        admin.execute(ops.AccessGrant(name="agent", prefix=b"other/"))
        agent = cluster.client(name="agent", role="backup")
        summary = SnapshotDownload(agent).save(io.BytesIO())
        assert summary.keys == 1
        assert len(fetch_changes(agent, 0, cluster=summary.header.cluster_id).versions) == 1
        cluster.revoke("agent")
        with pytest.raises(Denied, match="revoked"):
            fetch_head(agent)


def test_etcd_user_cannot_have_the_backup_role() -> None:
    with MemoryCluster() as cluster, pytest.raises(Invalid, match="admin, writer or reader"):
        cluster.client().access.user("agent", "backup")
