"""etcd's user and role API, from an open port through `auth enable`, on two real nodes."""

import json
import subprocess
from base64 import b64encode
from collections.abc import Iterator

import bcrypt
import pytest

from dkv_cli.exit_codes import Exit
from dkv_services.etcd.errors import EtcdError
from tests.support.etcd.clients import GrpcClient
from tests.support.processes.cluster import Cluster
from tests.system.etcd.auth_helpers import (
    BAD_LOGIN,
    DENIED,
    LOG_IN_AGAIN,
    NO_USER,
    NOT_ENABLED,
    expect_error,
    open_watch,
)
from tests.system.etcd.etcdctl import Etcdctl, run_in_background


@pytest.fixture(scope="module")
def open_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(
        tmp_path_factory.mktemp("roles"), 2, etcd="https", options=["--etcd-open"]
    ) as cluster:
        cluster.serve()
        yield cluster
        assert not any(
            text in cluster.read_log("n1") for text in ("$2a$", "sesame", "internal err")
        )


@pytest.fixture
def cluster(open_cluster: Cluster) -> Cluster:
    """The cluster, open again and without users or roles."""
    with open_cluster.client() as kv:
        kv.access.reset()
    open_cluster.ctl("access auth off")
    return open_cluster


@pytest.fixture
def root(cluster: Cluster) -> Iterator[GrpcClient]:
    """A client that has enabled authentication, after giving "a:b@c" a role for `app/`."""
    with cluster.etcd.tls_grpc() as etcd:
        etcd("Auth.RoleAdd", name="app")
        permission = {"permType": 2, "key": b"app/", "range_end": b"app0"}
        etcd("Auth.RoleGrantPermission", name="app", perm=permission)
        for user, role in (("root", "root"), ("a:b@c", "app")):
            etcd("Auth.UserAdd", name=user, password="sesame")
            etcd("Auth.UserGrantRole", user=user, role=role)
        etcd("Auth.AuthEnable")
        etcd.metadata["token"] = cluster.etcd.log_in("root")
        yield etcd


def test_etcdctl_setup_script(cluster: Cluster) -> None:
    etcdctl = Etcdctl(f"https://{cluster.etcd.address()}", f"--cacert={cluster.etcd.ca}")
    for line, expected in (
        ("auth enable", "root user does not exist"),
        ("user add root:sesame", "User root created"),
        ("user add root:other", "user name already exists"),
        ("user add web:sesame", "created"),
        ("user add robot --no-password", "created"),
        ("role add writer", "reserved role name"),
        ("role add site", "created"),
        ("role grant-permission site readwrite web/ --prefix", "updated"),
        ("role grant-permission site write k", "write-only"),
        ("auth enable", "Authentication Enabled"),
        ("put web/a 1", "user name is empty"),
        ("--user web:wrong get web/a", BAD_LOGIN.message),
        ("--user web:sesame user delete web", "permission denied"),
        ("--user web:sesame get web/a", "permission denied"),
        ("--user root:sesame user grant-role web site", "granted"),
        ("--user web:sesame put web/a 1", "OK"),
        ("--user web:sesame put other 1", "permission denied"),
        ("--user web:sesame user get web --detail", "[web/, web0)"),
        ("--user web:sesame user grant-role web root", "permission denied"),
        ("--user web:sesame auth disable", "permission denied"),
        ("--user root:sesame user delete root", "invalid auth management"),
        ("--user root:sesame auth disable", "Authentication Disabled"),
        ("put other 1", "OK"),
    ):
        result = subprocess.run(etcdctl.command(line), capture_output=True, text=True, check=False)
        assert expected in result.stdout + result.stderr, line


def test_auth_enable_closes_other_ports_and_their_watches(
    cluster: Cluster, root: GrpcClient
) -> None:
    root("Auth.AuthDisable")
    assert expect_error(root, "Auth.Authenticate", name="root", password="sesame") == NOT_ENABLED
    with cluster.etcd.tls_grpc(node="n2") as anonymous, open_watch(anonymous, b"secret") as watch:
        root("Auth.AuthEnable")
        root("KV.Put", key=b"secret")
        assert expect_error(anonymous) == NO_USER
        responses = []
        with pytest.raises(EtcdError, match=LOG_IN_AGAIN.message):
            responses.extend(watch)
        assert not any("events" in response for response in responses)


def test_etcdctl_with_a_password_resumes_after_auth_enable(
    cluster: Cluster, root: GrpcClient
) -> None:
    root("Auth.AuthDisable")
    app = Etcdctl(
        cluster.etcd.address("n2"),
        f"--cacert={cluster.etcd.ca}",
        "--user=a:b@c",
        "--password=sesame",
    )
    revision = root("KV.Put", key=b"app/k", value=b"before")["header"]["revision"]
    with run_in_background(app.command(f"watch app/k --rev={revision}")) as watch:
        assert watch.read_lines(3) == ["PUT", "app/k", "before"]
        root("Auth.AuthEnable")
        root("KV.Put", key=b"app/k", value=b"after")
        assert watch.read_lines(3) == ["PUT", "app/k", "after"]


def test_revoking_affects_open_watches_and_tokens(cluster: Cluster, root: GrpcClient) -> None:
    token = cluster.etcd.log_in("a:b@c")
    with cluster.etcd.tls_grpc(node="n2", token=token) as app, open_watch(app, b"app/k") as watch:
        root("Auth.RoleAdd", name="unrelated")
        app("KV.Put", key=b"app/k")
        assert next(watch)["events"]
        root("Auth.UserRevokeRole", name="a:b@c", role="app")
        root("KV.Put", key=b"app/k")
        assert next(watch)["canceled"]
        assert expect_error(app, key=b"app/k") == DENIED
        root("Auth.UserChangePassword", name="a:b@c", password="other")
        assert expect_error(watch).message.startswith(LOG_IN_AGAIN.message)


def test_password_hashes_are_interchangeable_with_etcd(cluster: Cluster, root: GrpcClient) -> None:
    with cluster.client() as kv:
        assert bcrypt.checkpw(b"sesame", kv.access.rules().users[0].password.encode())
    password_hash = bcrypt.hashpw(b"x" * 72, bcrypt.gensalt(4))
    root("Auth.UserAdd", name="old", hashedPassword=b64encode(password_hash).decode())
    # bcrypt ignores everything after 72 bytes, both before and after a token key is stored.
    for length in (80, 72):
        assert expect_error(root, "Auth.Authenticate", name="old", password="x") == BAD_LOGIN
        assert cluster.etcd.log_in("old", "x" * length)
    for invalid in ("é", b64encode(password_hash.replace(b"$04$", b"$31$")).decode()):
        error = expect_error(root, "Auth.UserAdd", name="new", hashedPassword=invalid)
        assert "invalid hashedPassword" in error.message


def test_dkvctl_manages_the_same_roles(cluster: Cluster, root: GrpcClient) -> None:
    cluster.ctl("access role add logs")
    assert "already exists" in cluster.ctl("access role add logs", code=Exit.FAILED)
    for keys in ("k", "l/ --prefix --write", "m p"):
        cluster.ctl(f"access role grant logs {keys}")
    cluster.ctl("access role remove logs m p")
    cluster.ctl("access role assign logs a:b@c")
    assert root("Auth.RoleGet", role="logs")["perm"] == [
        {"key": b"k"},
        {"permType": 2, "key": b"l/", "range_end": b"l0"},
    ]
    assert root("Auth.UserGet", name="a:b@c")["roles"] == ["app", "logs"]
    cluster.ctl("access test a:b@c put l/1")
    cluster.ctl("access role unassign logs a:b@c")
    cluster.ctl("access test a:b@c put l/1", code=Exit.FAILED)
    cluster.ctl("access role delete logs")
    assert [role["name"] for role in json.loads(cluster.ctl("-o json access list"))["roles"]] == [
        "app"
    ]
    assert "sesame" not in cluster.ctl("access user add bob:sesame --role reader", code=Exit.USAGE)


def test_insecure_node_refuses_auth_enable(shared_node: Cluster) -> None:
    with shared_node.etcd.grpc() as etcd, pytest.raises(EtcdError, match="--insecure"):
        etcd("Auth.AuthEnable")
