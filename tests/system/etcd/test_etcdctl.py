"""Every command of etcdctl: plain, and over TLS as a user with a certificate or a password."""

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.etcd.cluster import EtcdCluster
from tests.support.etcd.secured import SecuredEtcdCluster
from tests.support.waiting import wait_until
from tests.system.etcd.etcdctl import Etcdctl, needs_etcdctl, running

pytestmark = needs_etcdctl


@pytest.fixture(scope="module")
def plain(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    """Not a shared cluster, because these tests compact it."""
    with EtcdCluster(tmp_path_factory.mktemp("plain"), 2) as cluster:
        yield cluster.serve()


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecuredEtcdCluster]:
    cluster = SecuredEtcdCluster(tmp_path_factory.mktemp("secured"), 2)
    with cluster:
        cluster.serve()
        cluster.ctl("access user anna --role admin --password", "sesame\n")
        cluster.certify("anna")
        yield cluster


@pytest.fixture(params=["plain", "certificate", "password"])
def etcdctl(request: pytest.FixtureRequest) -> Etcdctl:
    if request.param == "plain":
        return Etcdctl(request.getfixturevalue("plain").address())
    cluster = request.getfixturevalue("secured")
    cert, key = cluster.pair("anna")
    user = ["--user=anna:sesame"]
    if request.param == "certificate":
        user = [f"--cert={cert}", f"--key={key}"]
    return Etcdctl(f"https://{cluster.address()}", f"--cacert={cluster.ca}", *user)


@pytest.fixture
def p(prefix: bytes) -> str:
    return prefix.decode()


def document(words: list[str]) -> Any:
    return json.loads(" ".join(words))


def put(etcdctl: Etcdctl, key: str, value: str) -> int:
    return int(document(etcdctl(f"put {key} {value} -w json"))["header"]["revision"])


def test_put_get_and_del(etcdctl: Etcdctl, p: str) -> None:
    a = p + "a"
    b = p + "b"
    lease = etcdctl("lease grant 600")[1]
    first = put(etcdctl, a, "1")
    assert etcdctl(f"put {a} 2 --prev-kv --lease {lease}") == ["OK", a, "1"]
    etcdctl(f"put {b} 0")
    etcdctl(f"put {a} 3 --ignore-lease")
    assert document(etcdctl(f"get {a} -w json"))["kvs"][0]["lease"] == int(lease, 16)
    etcdctl(f"put {a} --ignore-value")
    assert etcdctl(f"get {p} --prefix --consistency s") == [a, "3", b, "0"]
    assert etcdctl(f"get {a} --rev {first}") == [a, "1"]
    assert etcdctl(f"get {p} --prefix --sort-by VALUE --order ASCEND --limit 1") == [b, "0"]
    assert etcdctl(f"get {b} --from-key --keys-only --limit 1") == [b]
    assert etcdctl(f"del {p} --prefix --prev-kv") == ["2", a, "3", b, "0"]


def test_txn_and_compaction(etcdctl: Etcdctl, p: str) -> None:
    first = put(etcdctl, p, "1")
    typed = f'value("{p}") = "1"\n\nput {p} 2\n\nget {p}\n\n'
    assert etcdctl("txn", typed) == ["SUCCESS", "OK"]
    assert etcdctl("txn", typed) == ["FAILURE", p, "2"]
    assert etcdctl(f"compaction {first + 1} --physical")[0] == "compacted"
    assert etcdctl(f"get {p} --rev {first}", fails=True)[-1] == "compacted"


def test_watch(etcdctl: Etcdctl, p: str) -> None:
    first = put(etcdctl, p, "1")
    with running(etcdctl.command(f"watch {p} --rev {first} --prev-kv")) as watch:
        assert watch.lines(3) == ["PUT", p, "1"]
        etcdctl(f"del {p}")
        assert watch.lines(5) == ["DELETE", p, "1", p, ""]
    with running(etcdctl.command("watch -i")) as watch:
        watch.type(f"watch {p} --rev {first + 1}")
        assert watch.lines(3) == ["DELETE", p, ""]
        watch.type("progress")
        assert watch.lines() == [f"progress notify: {first + 1}"]


def test_lease(etcdctl: Etcdctl, p: str) -> None:
    lease = etcdctl("lease grant 600")[1]
    etcdctl(f"put {p} v --lease {lease}")
    assert lease in etcdctl("lease list")
    assert etcdctl(f"lease timetolive {lease} --keys")[-1] == f"keys([{p}])"
    with running(etcdctl.command(f"lease keep-alive {lease}")) as renewing:
        assert renewing.lines() == [f"lease {lease} keepalived with TTL(600)"]
    assert etcdctl(f"lease revoke {lease}")[-1] == "revoked"
    assert etcdctl(f"lease timetolive {lease}")[-1] == "expired"
    assert etcdctl(f"get {p}") == []


def test_lock_and_elect(etcdctl: Etcdctl, p: str) -> None:
    assert etcdctl(f"lock {p}lock echo held") == ["held"]
    with running(etcdctl.command(f"elect {p}vote -l")) as observer:
        for value in "one", "two":
            with running(etcdctl.command(f"elect {p}vote {value}")) as candidate:
                key, told = candidate.lines(2)
                assert observer.lines(2) == [key, value] == [key, told]


def test_members_and_endpoints(etcdctl: Etcdctl) -> None:
    members = document(etcdctl("member list -w json"))["members"]
    by_url = {member["clientURLs"][0]: member["ID"] for member in members}
    assert len(set(by_url.values())) == 2
    rows = document(etcdctl("endpoint status --cluster -w json"))
    assert {row["Endpoint"]: row["Status"]["header"]["member_id"] for row in rows} == by_url
    (leader,) = {row["Status"]["leader"] for row in rows}
    assert leader in by_url.values()
    assert all(row["Status"]["dbSize"] for row in rows)
    rows = document(etcdctl("endpoint health --cluster -w json"))
    assert [row["health"] for row in rows] == [True, True]
    wait_until(lambda: len(set(etcdctl("endpoint hashkv --cluster")[1::2])) == 1, "equal hashes")
    assert etcdctl("alarm list") == etcdctl("alarm disarm") == []
    assert etcdctl("defrag --cluster").count("Finished") == 2


def test_what_is_refused_names_the_command_of_dkv(etcdctl: Etcdctl, tmp_path: Path) -> None:
    rows = document(etcdctl("endpoint status --cluster -w json"))
    both = Etcdctl(",".join(row["Endpoint"] for row in rows), *etcdctl.options)
    follower = {row["Status"]["header"]["member_id"] for row in rows} - {
        rows[0]["Status"]["leader"]
    }
    member = f"{follower.pop():x}"
    url = "--peer-urls=http://n9:2380"
    for ask, line, instead in (
        (etcdctl, f"snapshot save {tmp_path}/file", "snapshot save"),
        (both, f"move-leader {member}", "leader transfer"),
        (etcdctl, f"member add n9 {url}", "member add"),
        (etcdctl, f"member update {member} {url}", "member update"),
        (etcdctl, f"member promote {member}", "member promote"),
        (etcdctl, f"member remove {member}", "member remove"),
        (etcdctl, "user add bob:secret", "access user"),
    ):
        assert f"`dkvctl {instead}`" in " ".join(ask(line, fails=True))


def test_make_mirror(etcdctl: Etcdctl, one: EtcdCluster, p: str) -> None:
    etcdctl(f"put {p}old 1")
    with one.client() as kv, running(etcdctl.command(f"make-mirror --prefix {p} {one.address()}")):
        wait_until(lambda: kv.count(p) == 1, "the copy")
        etcdctl(f"put {p}new 2")
        etcdctl(f"del {p}old")
        wait_until(lambda: [item.value for item in kv.list(p)] == [b"2"], "the changes")


@pytest.mark.etcd_long
def test_check_perf(etcdctl: Etcdctl, p: str) -> None:
    """It takes a minute. Its verdict on speed depends on the machine, so only errors count."""
    command = etcdctl.command(f"check perf --prefix {p}")
    said = subprocess.run(command, capture_output=True, text=True, timeout=300).stdout
    assert "Throughput" in said, said[-500:]
    assert "too many errors" not in said, said[-500:]
    assert etcdctl(f"get {p} --prefix") == []
