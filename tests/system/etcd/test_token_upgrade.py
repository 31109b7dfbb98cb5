"""Passwords and tokens during a rolling upgrade from 0.4.0."""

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
from tests.system.etcd.test_users import BAD_TOKEN, json_put, refusal, watching

OK = 0, ""


class Upgrading(SecuredEtcdCluster, MixedVersionCluster):
    def upgrade(self, name: str) -> None:
        self.kill(name)
        self.old_nodes -= {name}
        self.serve(name)
        self.wait_ports()

    def put_everywhere(self, token: str) -> set[tuple[int, str]]:
        results = set()
        for node in self.names:
            with self.tls_json(node=node, Authorization=token) as gateway:
                results.add(json_put(gateway))
        return results


@pytest.mark.skipif(not has_commit(COMMIT_0_4_0), reason="git does not have 0.4.0")
def test_old_tokens_work_until_the_level_rises_and_old_passwords_after_it(tmp_path: Path) -> None:
    cluster = Upgrading(tmp_path / "cluster", 3)
    cluster.old_source = extract_commit(COMMIT_0_4_0, tmp_path / "0.4.0")
    cluster.old_nodes = frozenset(("n3",))
    with cluster:
        cluster.serve()
        cluster.ctl("access user web --role writer --password", "sesame\n")
        with cluster.tls_grpc(node="n3") as etcd:
            old = etcd("Auth.Authenticate", name="web", password="sesame")["token"]
        assert cluster.put_everywhere(old) == {OK}
        assert cluster.put_everywhere(cluster.log_in("web")) == {OK}

        cluster.ctl("leader transfer n1")  # an election would end the watch too
        cluster.wait_ports()
        with cluster.tls_grpc(token=old) as etcd, watching(etcd, b"idle", 600) as watch:
            cluster.upgrade("n3")
            wait_until(lambda: cluster.put_everywhere(old) == {BAD_TOKEN}, "the level rises")
            assert cluster.put_everywhere(cluster.log_in("web")) == {OK}
            assert refusal(watch)[0] == UNAVAILABLE
