"""Authentication and authorization at the etcd port, with passwords and client certificates.

The tests share two nodes. Each test has its own user, and prefixes its keys with the user's name.

`--etcd-open` allows etcd clients without credentials.

A `pair` is a TLS certificate with its key.
"""

import re
import ssl
from collections.abc import Iterator
from contextlib import ExitStack
from itertools import count
from pathlib import Path

import pytest
from nacl.pwhash import argon2id

from dkv_cli.exit_codes import Exit
from dkv_services.etcd.errors import EtcdError
from dkv_services.etcd.handlers.registry import HANDLERS
from dkv_services.etcd.limits import ETCD_MAX_USER_CLIENTS, ETCD_SPARE_CLIENTS
from tests.support.certificates.x509_authority import ExternalAuthority
from tests.support.etcd.clients import GrpcClient
from tests.support.processes.cluster import Cluster
from tests.support.waiting import wait_until
from tests.system.etcd.auth_helpers import (
    BAD_LOGIN,
    BAD_TOKEN,
    DENIED,
    LOG_IN_AGAIN,
    NO_USER,
    NOT_ENABLED,
    OK,
    expect_error,
    json_put,
    open_watch,
)

_NUMBERS = count(1)


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path_factory.mktemp("users"), 2, etcd="https")
    with cluster:
        cluster.serve()
        yield cluster
        assert not any(text in cluster.read_log("n1") for text in ("argon2", "sesame", "Traceback"))


@pytest.fixture
def name(secured: Cluster) -> str:
    """The name of a new user with the role writer and the password "sesame"."""
    username = f"user{next(_NUMBERS)}"
    secured.ctl(f"access user add {username} --role writer --password", "sesame\n")
    return username


def test_only_public_methods_work_without_credentials(
    secured: Cluster,
) -> None:
    public_methods = set()
    with secured.etcd.tls_grpc() as etcd, secured.etcd.tls_json() as gateway:
        for method in HANDLERS:
            with etcd.stream(method) as stream:
                stream.send()
                stream.half_close()
                try:
                    next(stream)
                except EtcdError as error:
                    if (error.code, error.message) == NO_USER:
                        continue
            public_methods.add(method)
        assert json_put(gateway) == NO_USER
        assert [gateway(path, method="GET")[0] for path in ("/version", "/health")] == [200, 200]
        assert etcd("Auth.AuthStatus")["enabled"]
    assert public_methods == {
        "Auth.Authenticate",
        "Auth.AuthStatus",
        "Cluster.MemberList",
        "Health.Check",
        "Health.Watch",
        "Maintenance.Alarm",
    }
    with secured.etcd.json() as plain, pytest.raises(OSError, match=r"(?i)reset|closed"):
        json_put(plain)


def test_every_credential_type_identifies_the_user(secured: Cluster, name: str) -> None:
    pair = secured.etcd.certify(name)
    # `secured.etcd.other` is a second CA that the nodes trust. `certify` uses the cluster's own CA.
    other = secured.etcd.other.issue(name)
    token = secured.etcd.log_in(name)
    clients = [
        *(secured.etcd.tls_grpc(credential, "n2") for credential in (pair, other)),
        *(
            secured.etcd.tls_grpc(node="n2", **{field: token})
            for field in ("token", "authorization")
        ),
        *(secured.etcd.tls_json(credential) for credential in (pair, other)),
        *(
            secured.etcd.tls_json(Authorization=credential)
            for credential in (token, f"Bearer {token}")
        ),
    ]
    with secured.client() as kv:
        for number, client in enumerate(clients):
            key = f"{name}/{number}".encode()
            with client:
                if isinstance(client, GrpcClient):
                    client("KV.Put", key=key)
                else:
                    json_put(client, key)
            assert [event.author for event in kv.history(key)] == [name]


def test_failed_login_does_not_reveal_the_reason(secured: Cluster, name: str) -> None:
    secured.ctl(f"access user add {name}-b --role writer")
    with secured.etcd.tls_grpc() as etcd:
        for username, password in (
            (name, "x"),
            (name, ""),
            ("nobody", "sesame"),
            (f"{name}-b", ""),
        ):
            assert (
                expect_error(etcd, "Auth.Authenticate", name=username, password=password)
                == BAD_LOGIN
            )
    warning = re.compile(rf"warning etcd.* {name} .*127\.0\.0\.1")
    wait_until(lambda: warning.search(secured.read_log("n1")), "the failed login is logged")


def test_certificate_needs_trusted_issuer_and_valid_user(secured: Cluster, name: str) -> None:
    secured.ctl("access user add n2 --role admin")
    for pair in (
        secured.etcd.certify("unregistered"),
        secured.etcd.other.issue("n2"),
        secured.etcd.other.issue("etcd port"),
    ):
        with secured.etcd.tls_grpc(pair) as etcd, secured.etcd.tls_json(pair) as gateway:
            assert expect_error(etcd) == json_put(gateway) == DENIED
    for common_name in ("unregistered", "n2", "etcd port"):
        secured.wait_for_log("n1", repr(common_name))
    with secured.etcd.tls_grpc(secured.etcd.certify(name), token="stale") as etcd:
        assert expect_error(etcd) == BAD_TOKEN
    unknown = ExternalAuthority(secured.directory, "unknown").issue(name)
    for pair in (secured.etcd.pair("n2"), unknown):
        with (
            secured.etcd.tls_json(pair) as gateway,
            pytest.raises(OSError, match=r"(?i)ssl|reset|closed|pipe"),
        ):
            json_put(gateway)


def test_role_and_grant_changes_apply_to_next_call(secured: Cluster, name: str) -> None:
    granted_key = f"{name}/k".encode()
    with secured.etcd.tls_grpc(token=secured.etcd.log_in(name)) as etcd:
        revision = etcd("KV.Put", key=b"k")["header"]["revision"]
        assert expect_error(etcd, "KV.Compact", revision=revision) == DENIED
        secured.ctl(f"access grant {name} --write {name}/")
        etcd("KV.Put", key=b"k")
        secured.ctl(f"access role unassign writer {name}")
        assert expect_error(etcd) == expect_error(etcd, "KV.Range") == DENIED
        etcd("KV.Put", key=granted_key)
        secured.ctl(f"access remove {name}")
        secured.ctl(f"access role assign reader {name}")
        assert expect_error(etcd, key=granted_key) == DENIED
        assert etcd("KV.Range", key=granted_key)["count"] == 1


@pytest.mark.parametrize("change", ["password", "password --none", "delete"])
def test_password_change_invalidates_token_and_its_streams(
    secured: Cluster, name: str, change: str
) -> None:
    with secured.etcd.tls_grpc(node="n2", token=secured.etcd.log_in(name)) as etcd:
        with open_watch(etcd, name.encode()) as watch:
            secured.ctl(f"access user {change} {name}", "another\n")
            with pytest.raises(EtcdError, match=LOG_IN_AGAIN.message):
                list(watch)
        assert expect_error(etcd) == BAD_TOKEN
        assert expect_error(etcd, "Auth.Authenticate", name=name, password="sesame") == BAD_LOGIN
        if change == "password":
            # Like real clients, log in again while the old token is still in the metadata.
            login = etcd("Auth.Authenticate", name=name, password="another")
            etcd.metadata["token"] = login["token"]
            etcd("KV.Put", key=b"k")


def test_revocation_applies_to_both_protocols_and_open_streams(secured: Cluster, name: str) -> None:
    pair = secured.etcd.certify(name)
    lock = f"{name}/lock".encode()
    with (
        secured.etcd.tls_grpc(pair) as etcd,
        secured.etcd.tls_json(pair) as gateway,
        secured.etcd.tls_json(pair) as streaming,
        secured.etcd.tls_grpc(token=secured.etcd.log_in(name)) as with_token,
        open_watch(etcd, name.encode()) as watch,
    ):
        holder_lease, waiter_lease = (etcd("Lease.LeaseGrant", TTL=600)["ID"] for _ in range(2))
        etcd("Lock.Lock", name=lock, lease=holder_lease)
        waiter = etcd.stream("Lock.Lock", name=lock, lease=waiter_lease)
        renewals = etcd.stream("Lease.LeaseKeepAlive", ID=holder_lease)
        lines = streaming.open("/v3/watch", {"create_request": {"key": "eA=="}})
        assert (next(renewals)["TTL"], b"created" in lines.readline()) == (600, True)
        assert json_put(gateway) == OK

        assert "dkvctl certs etcd" in secured.ctl(f"certs revoke {name} --dir {secured.certs}")
        assert expect_error(etcd) == json_put(gateway) == DENIED
        assert expect_error(waiter) == expect_error(renewals) == DENIED
        with pytest.raises(EtcdError, match=DENIED.message):
            list(watch)
        assert b"permission denied" in lines.read()
        assert expect_error(with_token) == BAD_TOKEN
        assert expect_error(etcd, "Auth.Authenticate", name=name, password="sesame") == BAD_LOGIN

        secured.ctl(f"access user password {name}", "sesame\n")
        with secured.etcd.tls_json(secured.etcd.certify(name)) as client:
            assert json_put(client) == OK
        with secured.etcd.tls_json(Authorization=secured.etcd.log_in(name)) as client:
            assert json_put(client) == OK
        assert expect_error(etcd) == DENIED


def test_removed_grant_cancels_watch_but_not_its_stream(secured: Cluster, name: str) -> None:
    revoked_key = f"{name}/a"
    granted_key = f"{name}/b"
    secured.ctl(f"access role unassign writer {name}")
    secured.ctl(f"access grant {name} --read {revoked_key} --write {granted_key}")
    with (
        secured.etcd.tls_grpc(secured.etcd.certify(name)) as etcd,
        open_watch(etcd, revoked_key.encode()) as watch,
    ):
        for key, is_refused in ((name, True), (granted_key, False)):
            watch.send(create_request={"key": key.encode()})
            assert ("cancel_reason" in next(watch)) == is_refused
        secured.ctl(f"access remove {name} {revoked_key}")
        assert next(watch)["cancel_reason"].endswith(DENIED.message)
        etcd("KV.Put", key=granted_key.encode())
        assert next(watch)["watch_id"] == 1


def test_auth_service_shows_non_admins_only_their_own_user(secured: Cluster, name: str) -> None:
    admin_name = f"{name}-admin"
    role = f"@{name}"
    secured.ctl(f"access user add {admin_name} --role admin")
    secured.ctl(f"access role unassign writer {name}")
    secured.ctl(f"access grant {name} --read a/ --write b/")
    permissions = [
        {"key": b"a/", "range_end": b"a0"},
        {"permType": 2, "key": b"b/", "range_end": b"b0"},
    ]
    with (
        secured.etcd.tls_grpc(secured.etcd.certify(name)) as user,
        secured.etcd.tls_grpc(secured.etcd.certify(admin_name)) as admin,
    ):
        for etcd in (user, admin):
            assert etcd("Auth.UserGet", name=name)["roles"] == [role]
            assert etcd("Auth.RoleGet", role=role)["perm"] == permissions
        for method in ("Auth.UserList", "Auth.RoleList"):
            with pytest.raises(EtcdError, match=DENIED.message):
                user(method)
        for other in (admin_name, "nobody"):
            assert expect_error(user, "Auth.UserGet", name=other) == DENIED
        assert expect_error(user, "Auth.RoleGet", role="root") == DENIED
        assert {name, admin_name} <= set(admin("Auth.UserList")["users"])
        assert {"root", role} <= set(admin("Auth.RoleList")["roles"])
        assert admin("Auth.UserGet", name=admin_name)["roles"] == ["root"]
        assert admin("Auth.RoleGet", role="root")["perm"] == [{"permType": 2, "range_end": b"\0"}]
        assert expect_error(admin, "Auth.UserGet", name="x") == (
            9,
            "etcdserver: user name not found",
        )
        assert expect_error(admin, "Auth.RoleGet", role="x") == (
            9,
            "etcdserver: role name not found",
        )


def test_only_admins_change_users(secured: Cluster, name: str) -> None:
    secured.ctl(f"access role assign admin {name}", code=Exit.DENIED, principal="writer")


def test_port_reloads_renewed_certificate(secured: Cluster) -> None:
    secured.ctl(f"certs renew n2 --dir {secured.certs}")
    host, port = secured.etcd.address("n2").split(":")
    certificate = secured.etcd.pair("n2").cert.read_text()
    wait_until(
        lambda: ssl.get_server_certificate((host, int(port))) == certificate,
        "the renewed certificate is served",
    )


@pytest.mark.nightly
def test_concurrent_users_are_limited(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 1, etcd="https")
    with cluster, ExitStack() as stack:
        cluster.serve()
        etcd = stack.enter_context(cluster.etcd.tls_grpc())
        kv = stack.enter_context(cluster.client())
        password_hash = argon2id.str(b"sesame", 1, 8_192).decode()
        watches = []
        # Each user has only one client, so the spare slots are available too.
        max_users = ETCD_MAX_USER_CLIENTS + ETCD_SPARE_CLIENTS
        for number in range(max_users + 1):
            kv.access.user_add(f"u{number}", password_hash)
            kv.access.assign(f"u{number}", "writer")
        for number in range(max_users):
            token = etcd("Auth.Authenticate", name=f"u{number}", password="sesame")["token"]
            client = stack.enter_context(cluster.etcd.tls_grpc(token=token))
            watches.append(stack.enter_context(open_watch(client, b"k", 600)))
        etcd.metadata["token"] = cluster.etcd.log_in(f"u{max_users}")
        assert expect_error(etcd) == (8, "etcdserver: too many requests")
        kv.access.user_delete("u0")
        with pytest.raises(EtcdError, match=LOG_IN_AGAIN.message):
            list(watches[0])
        etcd("KV.Put", key=b"k")
        assert all(next(watch)["events"] for watch in watches[1:])


def test_insecure_node_disables_login(shared_node: Cluster) -> None:
    with shared_node.etcd.grpc(token="of another cluster") as etcd:
        assert expect_error(etcd, "Auth.Authenticate", name="web") == NOT_ENABLED
        etcd("KV.Range", key=b"k")
