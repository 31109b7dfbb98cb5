"""Passwords and auth tokens during a rolling upgrade from 0.4.0.

The token format changes when the cluster's feature level rises, after all nodes are upgraded.

The feature level is dkv's equivalent of etcd's cluster version.
"""

from pathlib import Path

import pytest

from dkv.etcd.errors import UNAVAILABLE
from tests.support.processes.cluster import Cluster
from tests.support.processes.releases import (
    COMMIT_0_4_0,
    extract_commit,
    has_commit,
    use_source,
)
from tests.support.waiting import wait_until
from tests.system.etcd.auth_helpers import BAD_TOKEN, OK, Status, expect_error, json_put, open_watch


def upgrade(cluster: Cluster, name: str) -> None:
    cluster.kill(name)
    use_source(cluster, None, name)
    cluster.serve(name)
    # Wait until every node serves the etcd API.
    cluster.etcd.wait_healthy()


def put_everywhere(cluster: Cluster, token: str) -> set[Status]:
    results = set()
    for node in cluster.names:
        with cluster.etcd.tls_json(node=node, Authorization=token) as gateway:
            results.add(json_put(gateway))
    return results


@pytest.mark.nightly
@pytest.mark.skipif(not has_commit(COMMIT_0_4_0), reason="git does not have 0.4.0")
def test_upgrade_keeps_passwords_and_invalidates_tokens_only_when_complete(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path / "cluster", 3, etcd="https")
    use_source(cluster, extract_commit(COMMIT_0_4_0, tmp_path / "0.4.0"), "n3")
    with cluster:
        cluster.serve()
        cluster.ctl("access user web --role writer --password", "sesame\n")
        with cluster.etcd.tls_grpc(node="n3") as etcd:
            old_token = etcd("Auth.Authenticate", name="web", password="sesame")["token"]
        assert put_everywhere(cluster, old_token) == {OK}
        assert put_everywhere(cluster, cluster.etcd.log_in("web")) == {OK}

        # If n3 were the leader, its restart would cause an election. That would close the watch
        # too, and hide whether the invalid token does.
        cluster.ctl("leader transfer n1")
        cluster.etcd.wait_healthy()
        with (
            cluster.etcd.tls_grpc(token=old_token) as etcd,
            open_watch(etcd, b"idle", 600) as watch,
        ):
            upgrade(cluster, "n3")
            wait_until(
                lambda: put_everywhere(cluster, old_token) == {BAD_TOKEN}, "the feature level rises"
            )
            assert put_everywhere(cluster, cluster.etcd.log_in("web")) == {OK}
            assert expect_error(watch).code == UNAVAILABLE
