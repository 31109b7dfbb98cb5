"""Users of secured etcd ports, with passwords and certificates, through gRPC and JSON.

The tests share two nodes. Each has a user of its own, and keys that begin with that name.
"""

import json
import shutil
import ssl
import subprocess
from base64 import b64encode
from collections.abc import Iterator
from contextlib import ExitStack
from hashlib import blake2b
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from nacl.pwhash import argon2id
from zmq.utils import z85

from dkv.etcd.auth.tokens import Tokens
from dkv.etcd.errors import EtcdError
from dkv.etcd.services.registry import HANDLERS
from dkv.kv.access import access_from_dict
from dkv.limits import ETCD_MAX_USER_CLIENTS
from dkv_cli.exit_codes import Exit
from tests.support.etcd.clients import GrpcClient, JsonClient, Stream
from tests.support.etcd.cluster import EtcdCluster
from tests.support.etcd.secured import SecuredEtcdCluster
from tests.support.processes.attackers import read_key_pair
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until
from tests.support.x509_authority import ExternalAuthority

DENIED = 7, "etcdserver: permission denied"
NO_USER = 3, "etcdserver: user name is empty"
BAD_TOKEN = 16, "etcdserver: invalid auth token"
BAD_LOGIN = 3, "etcdserver: authentication failed, invalid user ID or password"
NOT_ENABLED = 9, "etcdserver: authentication is not enabled"

_NUMBERS = count(1)


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecuredEtcdCluster]:
    cluster = SecuredEtcdCluster(tmp_path_factory.mktemp("users"), 2)
    with cluster:
        cluster.serve()
        yield cluster
        assert not any(word in cluster.read_log("n1") for word in ("argon2", "sesame", "Traceback"))


@pytest.fixture
def name(secured: SecuredEtcdCluster) -> str:
    """A writer with the password sesame."""
    made = f"user{next(_NUMBERS)}"
    secured.ctl(f"access user {made} --role writer --password", "sesame\n")
    return made


def refusal(asked: GrpcClient | Stream, method: str = "KV.Put", **request: Any) -> tuple[int, str]:
    with pytest.raises(EtcdError) as raised:
        next(asked) if isinstance(asked, Stream) else asked(method, **request or {"key": b"k"})
    return raised.value.code, raised.value.message


def json_put(gateway: JsonClient, key: bytes = b"k") -> tuple[int, str]:
    _status, reply = gateway("/v3/kv/put", {"key": b64encode(key).decode()})
    return reply.get("code", 0), reply.get("message", "")


def watching(etcd: GrpcClient, key: bytes, timeout: float = WAIT_TIMEOUT_S) -> Stream:
    stream = etcd.stream("Watch.Watch", timeout, create_request={"key": key})
    assert next(stream).keys() == {"header", "created"}
    return stream


def test_without_a_user_only_what_comes_before_a_login_is_answered(
    secured: SecuredEtcdCluster,
) -> None:
    answered = set()
    with secured.tls_grpc() as etcd, secured.tls_json() as gateway:
        for method in HANDLERS:
            with etcd.stream(method) as stream:
                stream.send()
                stream.half_close()
                try:
                    next(stream)
                except EtcdError as error:
                    if (error.code, error.message) == NO_USER:
                        continue
            answered.add(method)
        assert json_put(gateway) == NO_USER
        assert [gateway(path, method="GET")[0] for path in ("/version", "/health")] == [200, 200]
        assert etcd("Auth.AuthStatus")["enabled"]
    assert answered == {"Auth.Authenticate", "Auth.AuthStatus", "Cluster.MemberList"}
    with secured.json() as plain, pytest.raises(OSError, match=r"(?i)reset|closed"):
        json_put(plain)


def test_every_way_in_writes_as_the_user_at_every_port(
    secured: SecuredEtcdCluster, name: str
) -> None:
    pair = secured.certify(name)
    other = secured.other.issue(name)
    token = secured.log_in(name)
    ways = [
        *(secured.tls_grpc(each, "n2") for each in (pair, other)),
        *(secured.tls_grpc(node="n2", **{field: token}) for field in ("token", "authorization")),
        *(secured.tls_json(each) for each in (pair, other)),
        *(secured.tls_json(Authorization=each) for each in (token, f"Bearer {token}")),
    ]
    with secured.client() as kv:
        for number, way in enumerate(ways):
            key = f"{name}/{number}".encode()
            with way:
                way("KV.Put", key=key) if isinstance(way, GrpcClient) else json_put(way, key)
            assert [event.author for event in kv.history(key)] == [name]


def test_a_failed_login_does_not_tell_why(secured: SecuredEtcdCluster, name: str) -> None:
    secured.ctl(f"access user {name}-b --role writer")
    with secured.tls_grpc() as etcd:
        for who, password in ((name, "x"), (name, ""), ("nobody", "sesame"), (f"{name}-b", "")):
            assert refusal(etcd, "Auth.Authenticate", name=who, password=password) == BAD_LOGIN
    wait_until(lambda: f"refused a login of {name}" in secured.read_log("n1"), "the log's line")


def test_the_files_of_a_node_do_not_make_a_token(secured: SecuredEtcdCluster, name: str) -> None:
    server_key = z85.encode(read_key_pair(secured, "server").secret)
    forger = Tokens(blake2b(key=server_key, person=b"etcd tokens", digest_size=32).digest())
    with secured.client() as kv:
        user = access_from_dict(kv.execute("access")).users[name]
    with secured.tls_json(Authorization=forger.issue_legacy(user, 4e9)) as gateway:
        assert json_put(gateway) == BAD_TOKEN


def test_a_certificate_is_not_enough(secured: SecuredEtcdCluster, name: str) -> None:
    secured.ctl("access user n2 --role admin")
    for pair in (
        secured.certify("stranger"),
        secured.other.issue("n2"),
        secured.other.issue("etcd port"),
    ):
        with secured.tls_grpc(pair) as etcd, secured.tls_json(pair) as gateway:
            assert refusal(etcd) == json_put(gateway) == DENIED
    with secured.tls_grpc(secured.certify(name), token="stale") as etcd:
        assert refusal(etcd) == BAD_TOKEN
    unknown = ExternalAuthority(secured.directory, "unknown").issue(name)
    for pair in (secured.pair("n2"), unknown):
        with (
            secured.tls_json(pair) as gateway,
            pytest.raises(OSError, match=r"(?i)ssl|reset|closed|pipe"),
        ):
            json_put(gateway)


def test_role_and_grants_decide_from_the_next_call_on(
    secured: SecuredEtcdCluster, name: str
) -> None:
    own = f"{name}/k".encode()
    with secured.tls_grpc(token=secured.log_in(name)) as etcd:
        revision = etcd("KV.Put", key=b"k")["header"]["revision"]
        assert refusal(etcd, "KV.Compact", revision=revision) == DENIED
        secured.ctl(f"access grant {name} --write {name}/")
        assert refusal(etcd) == refusal(etcd, "KV.Range") == DENIED
        etcd("KV.Put", key=own)
        secured.ctl(f"access user {name} --role reader")
        assert refusal(etcd, key=own) == DENIED
        assert etcd("KV.Range", key=own)["count"] == 1


@pytest.mark.parametrize("change", ["--password", "--no-password", "--remove"])
def test_a_token_and_its_streams_end_with_the_password(
    secured: SecuredEtcdCluster, name: str, change: str
) -> None:
    with secured.tls_grpc(node="n2", token=secured.log_in(name)) as etcd:
        with watching(etcd, name.encode()) as watch:
            secured.ctl(f"access user {name} {change}", "another\n")
            with pytest.raises(EtcdError, match=BAD_TOKEN[1]):
                list(watch)
        assert refusal(etcd) == BAD_TOKEN
        assert refusal(etcd, "Auth.Authenticate", name=name, password="sesame") == BAD_LOGIN
        if change == "--password":  # as clients do it: the old token is still in the metadata
            etcd.metadata["token"] = etcd("Auth.Authenticate", name=name, password="another")[
                "token"
            ]
            etcd("KV.Put", key=b"k")


def test_a_revocation_reaches_both_protocols_and_open_streams(
    secured: SecuredEtcdCluster, name: str
) -> None:
    pair = secured.certify(name)
    lock = f"{name}/lock".encode()
    with (
        secured.tls_grpc(pair) as etcd,
        secured.tls_json(pair) as gateway,
        secured.tls_json(pair) as streaming,
        secured.tls_grpc(token=secured.log_in(name)) as with_token,
        watching(etcd, name.encode()) as watch,
    ):
        held, waiting = (etcd("Lease.LeaseGrant", TTL=600)["ID"] for _ in range(2))
        etcd("Lock.Lock", name=lock, lease=held)
        waiter = etcd.stream("Lock.Lock", name=lock, lease=waiting)
        renewals = etcd.stream("Lease.LeaseKeepAlive", ID=held)
        lines = streaming.open("/v3/watch", {"create_request": {"key": "eA=="}})
        assert (next(renewals)["TTL"], b"created" in lines.readline()) == (600, True)
        assert json_put(gateway) == (0, "")

        assert "dkvctl certs etcd" in secured.ctl(f"certs revoke {name} --dir {secured.certs}")
        assert refusal(etcd) == json_put(gateway) == DENIED
        assert refusal(waiter) == refusal(renewals) == DENIED
        with pytest.raises(EtcdError, match=DENIED[1]):
            list(watch)
        assert b"permission denied" in lines.read()
        assert refusal(with_token) == BAD_TOKEN
        assert refusal(etcd, "Auth.Authenticate", name=name, password="sesame") == BAD_LOGIN

        secured.ctl(f"access user {name} --password", "sesame\n")
        with secured.tls_json(secured.certify(name)) as new:
            assert json_put(new) == (0, "")
        with secured.tls_json(Authorization=secured.log_in(name)) as new:
            assert json_put(new) == (0, "")
        assert refusal(etcd) == DENIED


def test_a_watch_ends_with_its_grant_and_its_stream_goes_on(
    secured: SecuredEtcdCluster, name: str
) -> None:
    lost = f"{name}/a"
    kept = f"{name}/b"
    secured.ctl(f"access grant {name} --read {lost} --write {kept}")
    with secured.tls_grpc(secured.certify(name)) as etcd, watching(etcd, lost.encode()) as watch:
        for key, is_refused in ((name, True), (kept, False)):
            watch.send(create_request={"key": key.encode()})
            assert ("cancel_reason" in next(watch)) == is_refused
        secured.ctl(f"access remove {name} --read {lost}")
        assert next(watch)["cancel_reason"].endswith(DENIED[1])
        etcd("KV.Put", key=kept.encode())
        assert next(watch)["watch_id"] == 1


def test_a_certificate_ends_on_an_open_connection(secured: SecuredEtcdCluster, name: str) -> None:
    pair = secured.other.issue(name, valid_s=4)
    with secured.tls_grpc(pair) as etcd, watching(etcd, name.encode()) as watch:
        assert refusal(watch) == refusal(etcd) == DENIED


def test_the_auth_service_shows_a_user_only_itself(secured: SecuredEtcdCluster, name: str) -> None:
    boss = f"{name}-boss"
    role = f"writer:{name}"
    secured.ctl(f"access user {boss} --role admin")
    secured.ctl(f"access grant {name} --read a/ --write b/")
    granted = [
        {"key": b"a/", "range_end": b"a0"},
        {"permType": 2, "key": b"b/", "range_end": b"b0"},
    ]
    with (
        secured.tls_grpc(secured.certify(name)) as user,
        secured.tls_grpc(secured.certify(boss)) as admin,
    ):
        for etcd in (user, admin):
            assert etcd("Auth.UserGet", name=name)["roles"] == [role]
            assert etcd("Auth.RoleGet", role=role)["perm"] == granted
        for method in ("Auth.UserList", "Auth.RoleList"):
            with pytest.raises(EtcdError, match=DENIED[1]):
                user(method)
        for other in (boss, "nobody"):
            assert refusal(user, "Auth.UserGet", name=other) == DENIED
        assert refusal(user, "Auth.RoleGet", role="root") == DENIED
        assert {name, boss} <= set(admin("Auth.UserList")["users"])
        assert {"root", role} <= set(admin("Auth.RoleList")["roles"])
        assert admin("Auth.UserGet", name=boss)["roles"] == ["root"]
        assert admin("Auth.RoleGet", role="root")["perm"] == [{"permType": 2, "range_end": b"\0"}]
        assert refusal(admin, "Auth.UserGet", name="x") == (9, "etcdserver: user name not found")
        assert refusal(admin, "Auth.RoleGet", role="x") == (9, "etcdserver: role name not found")


def test_dkvctl_changes_only_what_it_is_told_and_shows_no_hash(
    secured: SecuredEtcdCluster, name: str
) -> None:
    assert "reader, and shows its password" in secured.ctl(f"access user {name} --role reader")
    assert "(unchanged)" in secured.ctl(f"access user {name} --role reader")
    assert "the role reader" in secured.ctl(f"access test {name} put k", code=Exit.UNMET)
    assert "reader, with a password" in secured.ctl(f"access list {name}")
    listed = secured.ctl(f"-o json access list {name}")
    assert [(x["name"], x["has_password"]) for x in json.loads(listed)["users"]] == [(name, True)]
    assert "argon2" not in listed
    for typed in ("\n", "x" * 1_025):
        assert "1 to 1024 bytes" in secured.ctl(f"access user {name} --password", typed, Exit.USAGE)
    secured.ctl(f"access user {name} --role admin", code=Exit.DENIED, principal="writer")
    assert "give --role" in secured.ctl("access user nobody --password", "x\n", Exit.NOT_FOUND)
    assert "is removed" in secured.ctl(f"access user {name} --remove")
    secured.ctl(f"access user {name} --remove", code=Exit.NOT_FOUND)


def test_a_port_takes_a_renewed_certificate(secured: SecuredEtcdCluster) -> None:
    secured.ctl(f"certs renew n2 --dir {secured.certs}")
    host, port = secured.address("n2").split(":")
    renewed = secured.pair("n2")[0].read_text()
    wait_until(lambda: ssl.get_server_certificate((host, int(port))) == renewed, "the new one")


@pytest.mark.skipif(not shutil.which("etcdctl"), reason="etcdctl is not installed")
def test_etcdctl_logs_in(secured: SecuredEtcdCluster, name: str) -> None:
    def etcdctl(*words: str) -> str:
        command = ["etcdctl", f"--endpoints=https://{secured.address()}", f"--cacert={secured.ca}"]
        command += [
            f"--dial-timeout={WAIT_TIMEOUT_S}s",
            f"--command-timeout={WAIT_TIMEOUT_S}s",
            *words,
        ]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        return done.stdout + done.stderr

    cert, key = secured.certify(name)
    assert etcdctl(f"--user={name}:sesame", "put", name, "v") == "OK\n"
    assert etcdctl(f"--cert={cert}", f"--key={key}", "get", name) == f"{name}\nv\n"
    assert BAD_LOGIN[1] in etcdctl(f"--user={name}:wrong", "get", name)
    assert "dkvctl access user" in etcdctl(f"--user={name}:sesame", "user", "delete", name)


@pytest.mark.long
def test_a_port_acts_for_as_many_users_as_it_may(tmp_path: Path) -> None:
    cluster = SecuredEtcdCluster(tmp_path, 1)
    with cluster, ExitStack() as calls:
        cluster.serve()
        etcd = calls.enter_context(cluster.tls_grpc())
        kv = calls.enter_context(cluster.client())
        hashed = argon2id.str(b"sesame", 1, 8_192).decode()
        watches = []
        for number in range(ETCD_MAX_USER_CLIENTS + 1):
            kv.access_user(f"u{number}", "writer", hashed)
        for number in range(ETCD_MAX_USER_CLIENTS):
            token = etcd("Auth.Authenticate", name=f"u{number}", password="sesame")["token"]
            own = calls.enter_context(cluster.tls_grpc(token=token))
            watches.append(calls.enter_context(watching(own, b"k", 600)))
        etcd.metadata["token"] = cluster.log_in(f"u{ETCD_MAX_USER_CLIENTS}")
        assert refusal(etcd) == (8, "etcdserver: too many requests")
        kv.access_user("u0", "")
        with pytest.raises(EtcdError, match=BAD_TOKEN[1]):
            list(watches[0])
        etcd("KV.Put", key=b"k")
        assert all(next(watch)["events"] for watch in watches[1:])


def test_an_open_port_has_no_logins_until_it_has_users(tmp_path: Path) -> None:
    cluster = SecuredEtcdCluster(tmp_path, 1, "--etcd-open")
    with cluster, cluster.tls_grpc(cluster.certify("web")) as web, cluster.tls_grpc() as anybody:
        cluster.serve()
        assert refusal(web, "Auth.Authenticate", name="web") == NOT_ENABLED
        assert "enabled" not in web("Auth.AuthStatus")
        web("KV.Put", key=b"k")
        cluster.ctl("access user anna --role reader --password", "sesame\n")
        assert refusal(web) == DENIED
        web.metadata["token"] = cluster.log_in("anna")
        assert (refusal(web), web("KV.Range", key=b"k")["count"]) == (DENIED, 1)
        anybody("KV.Put", key=b"k")
        with cluster.client() as kv:
            assert {event.author for event in kv.history("k")} == {"etcd port"}


def test_an_insecure_node_has_no_logins(one: EtcdCluster) -> None:
    with one.grpc(token="of another cluster") as etcd:
        assert refusal(etcd, "Auth.Authenticate", name="web") == NOT_ENABLED
        etcd("KV.Range", key=b"k")
