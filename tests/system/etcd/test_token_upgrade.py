"""Passwords and auth tokens during a rolling upgrade from 0.4.0.

The token format changes when the cluster's feature level rises, after all nodes are upgraded.

The feature level is dkv's equivalent of etcd's cluster version.
"""

from pathlib import Path

import pytest

from dkv.etcd.errors import UNAVAILABLE
from tests.support.etcd.secured import SecuredEtcdCluster
from tests.support.processes.releases import (
    COMMIT_0_4_0,
    MixedVersionCluster,
    extract_commit,
    has_commit,
)
from tests.support.waiting import wait_until
from tests.system.etcd.auth_helpers import BAD_TOKEN, OK, Status, expect_error, json_put, open_watch


class UpgradingCluster(SecuredEtcdCluster, MixedVersionCluster):
    def upgrade(self, name: str) -> None:
        self.kill(name)
        self.old_nodes -= {name}
        self.serve(name)
        # Wait until every node serves the etcd API.
        self.wait_ports()

    def put_everywhere(self, token: str) -> set[Status]:
        results = set()
        for node in self.names:
            with self.tls_json(node=node, Authorization=token) as gateway:
                results.add(json_put(gateway))
        return results


@pytest.mark.skipif(not has_commit(COMMIT_0_4_0), reason="git does not have 0.4.0")
def test_upgrade_keeps_passwords_and_invalidates_tokens_only_when_complete(tmp_path: Path) -> None:
    cluster = UpgradingCluster(tmp_path / "cluster", 3)
    cluster.old_source = extract_commit(COMMIT_0_4_0, tmp_path / "0.4.0")
    cluster.old_nodes = frozenset(("n3",))
    with cluster:
        cluster.serve()
        cluster.ctl("access user web --role writer --password", "sesame\n")
        with cluster.tls_grpc(node="n3") as etcd:
            old_token = etcd("Auth.Authenticate", name="web", password="sesame")["token"]
        assert cluster.put_everywhere(old_token) == {OK}
        assert cluster.put_everywhere(cluster.log_in("web")) == {OK}

        # If n3 were the leader, its restart would cause an election. That would close the watch
        # too, and hide whether the invalid token does.
        cluster.ctl("leader transfer n1")
        cluster.wait_ports()
        with cluster.tls_grpc(token=old_token) as etcd, open_watch(etcd, b"idle", 600) as watch:
            cluster.upgrade("n3")
            wait_until(
                lambda: cluster.put_everywhere(old_token) == {BAD_TOKEN}, "the feature level rises"
            )
            assert cluster.put_everywhere(cluster.log_in("web")) == {OK}
            assert expect_error(watch).code == UNAVAILABLE
