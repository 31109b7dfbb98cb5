"""A node that replaces an etcd with `--client-cert-auth`, no users and two listen addresses."""

import re
from collections.abc import Iterator
from pathlib import Path
from ssl import SSLError

import pytest

from dkv_services.etcd.errors import EtcdError
from tests.support.certificates.x509_authority import ExternalAuthority
from tests.support.etcd.clients import GrpcClient, JsonClient
from tests.support.etcd.ports import CertFiles
from tests.support.processes.cluster import Cluster
from tests.support.processes.ports import free_ports
from tests.support.waiting import wait_until
from tests.system.etcd.auth_helpers import (
    DENIED,
    LOG_IN_AGAIN,
    NOT_ENABLED,
    OK,
    Status,
    expect_error,
    json_put,
    open_watch,
)
from tests.system.etcd.real_etcd import real_etcd


@pytest.fixture(scope="module")
def second_address() -> str:
    return f"127.0.0.1:{free_ports(1)[0]}"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, second_address: str) -> Iterator[Cluster]:
    options = ("--etcd-client-cert-auth", "--etcd-shared-user=apps")
    cluster = Cluster(tmp_path_factory.mktemp("shared"), 1, etcd="https", options=options)
    with cluster:
        cluster.start(listen_etcd=f"{cluster.etcd.address()},{second_address}")
        cluster.etcd.wait_healthy()
        assert put_as(cluster, "early") == DENIED
        cluster.ctl("access user add apps --role admin")
        yield cluster


def put_as(cluster: Cluster, common_name: str, key: bytes = b"k") -> Status:
    with cluster.etcd.tls_json(CertFiles(*cluster.etcd.other.issue(common_name))) as gateway:
        return json_put(gateway, key)


@pytest.mark.parametrize("name", ["web", "n1", "system:etcd-client", "*.db.example", ""])
def test_any_common_name_acts_as_the_shared_user(
    cluster: Cluster, name: str, prefix: bytes
) -> None:
    assert put_as(cluster, name, prefix) == OK
    with cluster.client() as kv:
        assert {event.author for event in kv.history(prefix)} == {"apps"}


def test_every_address_requires_a_certificate(cluster: Cluster, second_address: str) -> None:
    pair = cluster.etcd.certify("both")
    for address in (cluster.etcd.address(), second_address):
        with JsonClient(address, tls=cluster.etcd.tls(pair)) as gateway:
            assert json_put(gateway) == OK
        with (
            pytest.raises((SSLError, ConnectionError)),
            JsonClient(address, tls=cluster.etcd.tls()) as gateway,
        ):
            gateway("/version", method="GET")
    warning = re.compile("warning etcd.*--etcd-client-cert-auth")
    wait_until(lambda: warning.search(cluster.read_log("n1")), "the reason is logged")


@pytest.mark.nightly
def test_etcd_with_only_a_trusted_ca_admits_the_same_clients(
    cluster: Cluster, tmp_path: Path
) -> None:
    """The migration runbook translates `--trusted-ca-file` alone like `--client-cert-auth`."""
    ports = cluster.etcd
    server = ports.pair("n1")
    trusted = CertFiles(*ports.other.issue("no-user"))
    foreign = CertFiles(*ExternalAuthority(tmp_path, "foreign").issue("no-user"))
    etcd_address = f"127.0.0.1:{free_ports(1)[0]}"
    options = (
        f"--cert-file={server.cert}",
        f"--key-file={server.key}",
        f"--trusted-ca-file={ports.other.file}",
    )
    with real_etcd(tmp_path / "etcd", *options, second_url=f"https://{etcd_address}"):
        for address in (etcd_address, ports.address()):
            with GrpcClient(address, ca=ports.ca, cert=trusted.cert, key=trusted.key) as etcd:
                etcd("KV.Compact", revision=etcd("KV.Put", key=b"k")["header"]["revision"])
            for pair in (None, foreign):
                with (
                    pytest.raises((SSLError, ConnectionError)),
                    JsonClient(address, tls=ports.tls(pair)) as gateway,
                ):
                    gateway("/version", method="GET")


def test_logins_are_disabled_as_in_etcd(cluster: Cluster) -> None:
    with cluster.etcd.tls_grpc(cluster.etcd.certify("login"), token="of another cluster") as etcd:
        assert expect_error(etcd, "Auth.Authenticate", name="login") == NOT_ENABLED
        etcd("KV.Range", key=b"k")


def test_a_revoked_certificate_is_denied(cluster: Cluster) -> None:
    with (
        cluster.etcd.tls_grpc(cluster.etcd.certify("stolen")) as etcd,
        open_watch(etcd, b"k") as watch,
    ):
        cluster.ctl(f"certs revoke stolen --dir {cluster.certs}")
        with pytest.raises(EtcdError, match=DENIED.message):
            list(watch)
        assert expect_error(etcd) == DENIED
    assert put_as(cluster, "web") == OK


def test_after_auth_enable_a_deleted_user_does_not_become_the_shared_user(
    cluster: Cluster,
) -> None:
    with (
        cluster.etcd.tls_grpc(cluster.etcd.certify("root")) as root,
        cluster.etcd.tls_grpc(cluster.etcd.certify("unregistered")) as unregistered,
        open_watch(unregistered, b"k") as watch,
    ):
        root("Auth.UserAdd", name="root", options={"no_password": True})
        root("Auth.UserGrantRole", user="root", role="root")
        root("Auth.AuthEnable")
        assert expect_error(unregistered) == DENIED
        with pytest.raises(EtcdError, match=LOG_IN_AGAIN.message):
            list(watch)

        cluster.ctl("access user add anna --role writer")
        assert put_as(cluster, "anna") == OK
        root("Auth.UserDelete", name="anna")
        assert put_as(cluster, "anna") == DENIED

        root("Auth.AuthDisable")
        unregistered("KV.Put", key=b"k")
