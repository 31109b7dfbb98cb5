"""`etcdctl move-leader` and the member commands on a secured cluster."""

from collections.abc import Iterator
from typing import Any

import pytest

from dkv._protocol import ops
from dkv_services.admin.monitoring.member_list import fetch_member_list
from dkv_services.etcd.errors import EtcdError
from tests.support.etcd.clients import GrpcClient
from tests.support.processes.cluster import Cluster
from tests.support.waiting import wait_until
from tests.system.etcd.etcdctl import Etcdctl

URL = "https://127.0.0.1:9"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Two voters, and the learner n3, which has not been started."""
    cluster = Cluster(tmp_path_factory.mktemp("membership"), 2, etcd="https")
    with cluster:
        cluster.serve()
        with cluster.client() as kv:
            for user, role in (("operator", "admin"), ("app", "writer")):
                kv.access.user_add(user)
                kv.access.assign(user, role)
                cluster.etcd.certify(user)
            kv.execute(ops.MemberAdd(name="n3", learner=True))
        yield cluster


def list_members(etcd: GrpcClient) -> dict[str, dict[str, Any]]:
    return {member["name"]: member for member in etcd("Cluster.MemberList")["members"]}


def error_of(etcd: GrpcClient, method: str, **request: Any) -> str:
    try:
        etcd(method, **request)
    except EtcdError as error:
        return error.message.removeprefix("etcdserver: ")
    return ""


def etcdctl(cluster: Cluster, *names: str) -> Etcdctl:
    cert, key = cluster.etcd.pair("operator")
    urls = ",".join(f"https://{cluster.etcd.address(name)}" for name in names)
    return Etcdctl(urls, f"--cacert={cluster.etcd.ca}", f"--cert={cert}", f"--key={key}")


def is_alive(cluster: Cluster, name: str) -> bool:
    with cluster.client("n1") as kv:
        members = fetch_member_list(kv).members
    return any(member.alive for member in members if member.name == name)


def test_the_last_voter_cannot_be_removed(etcd: GrpcClient) -> None:
    error = error_of(etcd, "Cluster.MemberRemove", ID=list_members(etcd)["n1"]["ID"])
    assert error == "re-configuration failed due to not enough started members"


def test_only_admins_change_the_cluster(cluster: Cluster) -> None:
    with cluster.etcd.tls_grpc(cluster.etcd.pair("app"), cluster.leader()) as etcd:
        for member_id in (list_members(etcd)["n2"]["ID"], 1):
            assert {
                error_of(etcd, "Cluster.MemberRemove", ID=member_id),
                error_of(etcd, "Cluster.MemberPromote", ID=member_id),
                error_of(etcd, "Cluster.MemberUpdate", ID=member_id, peerURLs=[URL]),
                error_of(etcd, "Maintenance.MoveLeader", targetID=member_id),
            } == {"permission denied"}


def test_invalid_changes_get_the_errors_of_etcd(cluster: Cluster) -> None:
    with cluster.etcd.tls_grpc(cluster.etcd.pair("operator"), cluster.follower()) as etcd:
        members = list_members(etcd)
        voter = members["n1"]["ID"]
        assert error_of(etcd, "Maintenance.MoveLeader", targetID=voter) == "not leader"
        assert error_of(etcd, "Cluster.MemberRemove", ID=1) == "member not found"
        assert error_of(etcd, "Cluster.MemberPromote", ID=1) == "member not found"
        assert error_of(etcd, "Cluster.MemberUpdate", ID=1, peerURLs=[URL]) == "member not found"
        assert error_of(etcd, "Cluster.MemberPromote", ID=voter).endswith("a learner member")
        for urls in ([], ["h:1"], ["http://h"], ["http://h:1/path"], ["http://"]):
            error = error_of(etcd, "Cluster.MemberUpdate", ID=voter, peerURLs=urls)
            assert error == "given member URLs are invalid"
        error = error_of(etcd, "Cluster.MemberUpdate", ID=voter, peerURLs=members["n2"]["peerURLs"])
        assert error == "Peer URLs already exists"
    with cluster.etcd.tls_grpc(cluster.etcd.pair("operator"), cluster.leader()) as etcd:
        assert error_of(etcd, "Maintenance.MoveLeader", targetID=1) == "bad leader transferee"


def test_a_learner_is_updated_promoted_elected_and_removed(cluster: Cluster) -> None:
    with cluster.etcd.tls_grpc(cluster.etcd.pair("operator")) as etcd:
        learner = list_members(etcd)["n3"]["ID"]
        assert error_of(etcd, "Cluster.MemberPromote", ID=learner).endswith("in sync with leader")
        cluster.prepare_join("n3")
        url = f"https://127.0.0.1:{cluster.nodes['n3'].peer_port}"
        etcdctl(cluster, "n1")(f"member update {learner:x} --peer-urls={url}")
        wait_until(lambda: list_members(etcd)["n3"].get("peerURLs") == [url], "the URL is listed")

        cluster.ctl(f"certs etcd --dir {cluster.certs} --node n3")
        cluster.serve("n3")
        etcdctl(cluster, "n1")(f"member promote {learner:x}")
        etcdctl(cluster, "n1", "n2", "n3")(f"move-leader {learner:x}")
        assert cluster.leader() == "n3"

        cluster.kill("n2")
        wait_until(lambda: not is_alive(cluster, "n2"), "the leader has lost n2")
        voter = list_members(etcd)["n1"]["ID"]
        assert error_of(etcd, "Cluster.MemberRemove", ID=voter) == "unhealthy cluster"
        cluster.serve("n2")
        wait_until(lambda: is_alive(cluster, "n2"), "n2 is back")

        # The leader removes itself, and must still respond.
        etcdctl(cluster, "n3")(f"member remove {learner:x}")
        cluster.wait("n3")
        wait_until(lambda: list_members(etcd).keys() == {"n1", "n2"}, "n3 is not listed")
    cluster.etcd.wait_healthy("n1", "n2")
