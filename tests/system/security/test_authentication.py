"""Which keys and certificates the client port and the peer port accept.

Any CURVE key completes the handshake at the client port. The client then authenticates by sending
its certificate in an `authenticate` request.

All nodes share the "server" key and certificate for the client port, and have their own for the
peer port.
"""

import asyncio
import logging
import re
import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import zmq
from zmq.utils import z85

from dkv._ids import Address
from dkv._protocol.ops import OPERATIONS, operation
from dkv._release import CURRENT_RELEASE
from dkv._security.certificate import Certificate
from dkv._security.errors import CertificateError
from dkv._security.identity import CURVE_KEY_KIND
from dkv._security.secrets import CurvePair
from dkv._security.trust_file import load_trust
from dkv.client import AsyncClient, Client, Code, Denied, Unavailable
from dkv_actors.core.counters import Counters
from dkv_actors.runtime.net.connections import Connections
from dkv_actors.runtime.net.mailbox import Context
from dkv_actors.runtime.net.sockets import CLIENT_DOMAIN, PEER_DOMAIN, KeyPair, Port
from dkv_cli.exit_codes import Exit
from dkv_services.certs.authority import DAY_S, Authority, create_authority
from dkv_services.certs.writing import (
    create_file,
    generate_curve_pair,
    replace_file,
    write_secret,
)
from tests.support.processes.attackers import (
    Dealer,
    ProtocolClient,
    curve_options,
    read_certificate_file,
    read_key_pair,
    reply_code,
)
from tests.support.processes.certificates import (
    install_staged_certificate,
    reload_certificates,
    stage_certificate,
)
from tests.support.processes.cluster import Cluster
from tests.support.processes.ports import free_ports
from tests.support.processes.shell import Shell
from tests.support.waiting import WAIT_TIMEOUT_S, async_wait_until, wait_until

Credentials = dict[str, Any]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three secured nodes, shared by all tests here."""
    with Cluster(tmp_path_factory.mktemp("access") / "cluster") as cluster:
        cluster.start()
        cluster.wait_serving()
        yield cluster
        assert all(process.poll() is None for process in cluster.processes.values())
        assert not [n for n in cluster.names if "Traceback" in cluster.read_log(n)]


@pytest.fixture(scope="module")
def foreign_ca(cluster: Cluster) -> Authority:
    """A CA that the cluster does not trust."""
    directory = cluster.directory / "foreign-ca"
    directory.mkdir()
    return create_authority(directory / "authority.key", None)


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def credential_paths(directory: Path, principal: str) -> Credentials:
    return {
        "cert": directory / f"{principal}.cert",
        "key": directory / f"{principal}.key",
        "cacert": directory / "trust",
    }


def write_credentials(
    directory: Path, authority: Authority, server_key: bytes, client: Certificate, pair: CurvePair
) -> Credentials:
    """Write a client's certificate, key and trust file, and return them as client options."""
    directory.mkdir(exist_ok=True, parents=True)
    # The last argument is the validity in days.
    server = authority.certify("server", server_key, "server", now_ms(), 9)
    trust = authority.create_trust(int(time.time()), 9)._replace(server_certificates=(server,))
    create_file(directory / "trust", trust.text, 0o644)
    create_file(directory / "me.cert", client.text, 0o644)
    write_secret(directory / "me.key", CURVE_KEY_KIND, pair.secret, None)
    return credential_paths(directory, "me")


def expect_unavailable(
    endpoint: str, credentials: Credentials, cause: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Check that a client logs why it cannot connect, and that its calls then report the same."""

    async def main() -> None:
        # With `pin`, the client does not discover or try other nodes.
        async with AsyncClient(endpoint, timeout=600, pin=True, **credentials) as kv:
            connecting = asyncio.create_task(kv.get("k"))
            await async_wait_until(lambda: cause in caplog.text, f"the client logs {cause!r}")
            with pytest.raises(Unavailable, match=cause):
                await kv.get("k", timeout=0.1)
            connecting.cancel()

    with caplog.at_level(logging.INFO, "dkv.client"):
        asyncio.run(main())


def dkvctl_exit_code(endpoint: str, credentials: Credentials, home: Path) -> int:
    files = [f"--{name}={path}" for name, path in credentials.items()]
    shell = Shell(home, f"--endpoint={endpoint}", "--pin", f"--timeout={WAIT_TIMEOUT_S}s", *files)
    return shell.ctl("get", "k").returncode


# -- each failure has a distinct error ------------------------------------------------------------
def test_a_wrong_server_key_has_its_own_error(
    cluster: Cluster, foreign_ca: Authority, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The trust file belongs to another cluster: its authority vouches for another server key."""
    pair = generate_curve_pair()
    certificate = foreign_ca.certify("anna", pair.public, "writer", now_ms(), 9)
    credentials = write_credentials(
        tmp_path / "me", foreign_ca, generate_curve_pair().public, certificate, pair
    )
    (endpoint,) = cluster.endpoints("n1")
    expect_unavailable(endpoint, credentials, "--cacert", caplog)


def test_a_certificate_of_another_authority_has_its_own_error(
    cluster: Cluster, foreign_ca: Authority, tmp_path: Path
) -> None:
    """The server key is correct, so the handshake succeeds and the node rejects the certificate."""
    pair = generate_curve_pair()
    certificate = foreign_ca.certify("anna", pair.public, "admin", now_ms(), 9)
    credentials = write_credentials(
        tmp_path / "me", foreign_ca, read_key_pair(cluster, "server").public, certificate, pair
    )
    (endpoint,) = cluster.endpoints("n1")
    with (
        Client(endpoint, timeout=WAIT_TIMEOUT_S, pin=True, **credentials) as kv,
        pytest.raises(Denied, match="CA") as caught,
    ):
        kv.get("k")
    assert caught.value.code is Code.CERTIFICATE_REFUSED
    assert dkvctl_exit_code(endpoint, credentials, tmp_path) == Exit.DENIED


def test_an_expired_certificate_has_its_own_error(cluster: Cluster, tmp_path: Path) -> None:
    """The library fails before connecting. The node rejects a client that skips this check."""
    pair, certificate = issue_expired_certificate(cluster)
    server_key = read_key_pair(cluster, "server").public
    credentials = write_credentials(
        tmp_path / "me", cluster.authority, server_key, certificate, pair
    )
    (endpoint,) = cluster.endpoints("n1")
    with pytest.raises(CertificateError, match=r"me\.cert.*expired"):
        Client(endpoint, **credentials)
    assert dkvctl_exit_code(endpoint, credentials, tmp_path) == Exit.DENIED
    with ProtocolClient(cluster, "n1", pair=pair) as client:
        reply = client.authenticate(certificate.text)
        assert reply_code(reply) == "certificate_expired"
        assert reply.errors is not None
        assert "expired on" in reply.errors[0]["message"]
        assert reply_code(client.request("get", key=b"k")) == "certificate_required"


def issue_expired_certificate(cluster: Cluster) -> tuple[CurvePair, Certificate]:
    pair = generate_curve_pair()
    issued_at_ms = now_ms() - 9 * DAY_S * 1_000
    return pair, cluster.authority.certify("anna", pair.public, "admin", issued_at_ms, 1)


def test_a_node_that_is_down_has_its_own_error(
    cluster: Cluster, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    endpoint = f"127.0.0.1:{free_ports(1)[0]}"
    credentials = cluster.client_options()
    expect_unavailable(endpoint, credentials, "cannot connect", caplog)


# -- roles -----------------------------------------------------------------------------------------
ALLOWED_OPS = {"admin": {"put", "get"}, "writer": {"put", "get"}, "reader": {"get"}}


@pytest.mark.parametrize("role", ALLOWED_OPS)
def test_role_allows_only_its_operations(cluster: Cluster, role: str) -> None:
    with ProtocolClient(cluster, "n1", role) as client:
        replies = {
            "put": client.request("put", key=b"role", value=role.encode()),
            "get": client.request("get", key=b"role"),
        }
        assert {op for op, reply in replies.items() if reply_code(reply) == "ok"} == ALLOWED_OPS[
            role
        ]
        error_codes = {reply_code(r) for op, r in replies.items() if op not in ALLOWED_OPS[role]}
        assert error_codes <= {"denied"}


def test_denied_error_includes_role(cluster: Cluster) -> None:
    with cluster.client(principal="reader") as kv:
        assert kv.count() >= 0
        with pytest.raises(Denied, match="current roles: reader"):
            kv.put("k", "v")


def test_the_role_is_checked_for_each_operation_of_a_message(cluster: Cluster) -> None:
    with ProtocolClient(cluster, "n1", "reader") as client:
        ops = operation("get", key=b"role"), operation("put", key=b"role", value=b"x")
        client.send(*ops)
        replies = [client.receive() for _ in ops]
        assert {reply.op_index: reply_code(reply) for reply in replies} == {0: "ok", 1: "denied"}


def test_unauthenticated_client_may_only_present_certificate(cluster: Cluster) -> None:
    codes = {}
    # Use a new connection each time, because the node limits unauthenticated requests.
    for op in OPERATIONS:
        with ProtocolClient(cluster, "n1") as anonymous_client:
            codes[op] = reply_code(anonymous_client.request(op))
    assert codes.pop("authenticate") != "ok"
    assert set(codes.values()) == {"certificate_required"}


@pytest.mark.parametrize("principal", ["admin", "n1", "server"])
def test_certificate_for_another_key_is_refused(cluster: Cluster, principal: str) -> None:
    with ProtocolClient(cluster, "n1") as anonymous_client:
        assert (
            reply_code(anonymous_client.authenticate(read_certificate_file(cluster, principal)))
            == "certificate_refused"
        )
        assert reply_code(anonymous_client.request("get", key=b"k")) == "certificate_required"


def test_a_server_certificate_is_refused_for_a_client(cluster: Cluster) -> None:
    with ProtocolClient(cluster, "n1", pair=read_key_pair(cluster, "server")) as client:
        assert (
            reply_code(client.authenticate(read_certificate_file(cluster, "server")))
            == "certificate_refused"
        )
        assert reply_code(client.request("get", key=b"k")) == "certificate_required"


def test_a_node_certificate_only_allows_its_node_to_join(cluster: Cluster) -> None:
    with ProtocolClient(cluster, "n1", pair=read_key_pair(cluster, "n2")) as client:
        assert reply_code(client.authenticate(read_certificate_file(cluster, "n2"))) == "ok"
        # A joining node requests the cluster's settings with this operation.
        assert reply_code(client.request("join_info")) == "ok"
        assert reply_code(client.request("get", key=b"k")) == "denied"
        assert reply_code(client.request("put", key=b"k", value=b"v")) == "denied"
        assert reply_code(client.request("join", name="n3", disk_id=5)) == "denied"
        assert (
            reply_code(
                client.request("join", name="n2", disk_id=5, feature_level=CURRENT_RELEASE.level)
            )
            == "disk_id_mismatch"
        )


def test_a_certificate_is_remembered_only_for_its_key(cluster: Cluster) -> None:
    with ProtocolClient(cluster, "n1", "admin"), ProtocolClient(cluster, "n1") as anonymous_client:
        assert reply_code(anonymous_client.request("get", key=b"k")) == "certificate_required"
    with ProtocolClient(cluster, "n1", pair=read_key_pair(cluster, "admin")) as new_connection:
        assert reply_code(new_connection.request("get", key=b"k")) == "ok"


def test_a_routing_id_gives_no_access_and_steals_no_reply(cluster: Cluster) -> None:
    """An attacker that copies an admin's routing id stays unauthenticated."""
    same_routing_id = [(zmq.ROUTING_ID, b"the admin")]
    with (
        ProtocolClient(cluster, "n1", "admin", options=same_routing_id) as admin,
        ProtocolClient(cluster, "n1", options=same_routing_id) as spoofer,
    ):
        spoofer.send(operation("get", key=b"k"))
        for _ in range(20):
            assert reply_code(admin.request("get", key=b"k")) == "ok"
        while spoofer.has_reply():
            assert reply_code(spoofer.receive()) == "certificate_required"


# -- the peer port ---------------------------------------------------------------------------------
def peer_port_accepts(cluster: Cluster, node: str, pair: CurvePair) -> bool:
    keys = curve_options(pair, read_key_pair(cluster, node).public)
    with Dealer(cluster.nodes[node].peer_port, keys) as dealer:
        return dealer.handshake_succeeds()


def test_the_peer_port_accepts_a_members_key(cluster: Cluster) -> None:
    assert peer_port_accepts(cluster, "n1", read_key_pair(cluster, "n2"))


def test_peer_port_refuses_keys_of_non_members(cluster: Cluster) -> None:
    pairs = [read_key_pair(cluster, name) for name in ("admin", "writer", "server")]
    pairs.append(generate_curve_pair())
    with ThreadPoolExecutor(len(pairs)) as pool:  # Each refusal takes seconds.
        accepted = pool.map(lambda pair: peer_port_accepts(cluster, "n1", pair), pairs)
    assert list(accepted) == [False] * 4


PLAIN = [(zmq.PLAIN_USERNAME, b"admin"), (zmq.PLAIN_PASSWORD, b"admin")]


@pytest.mark.parametrize("options", [[], PLAIN], ids=["NULL", "PLAIN"])
@pytest.mark.parametrize("port_kind", ["client", "peer"])
def test_connections_without_curve_are_refused(
    cluster: Cluster, port_kind: str, options: list[tuple[int, Any]]
) -> None:
    node = cluster.nodes["n1"]
    with Dealer(node.client_port if port_kind == "client" else node.peer_port, options) as dealer:
        assert not dealer.handshake_succeeds()


def test_insecure_client_gets_certificate_required_error(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    expect_unavailable(cluster.endpoints("n1")[0], {"insecure": True}, "insecure", caplog)


# -- without a ZeroMQ authentication (ZAP) handler ------------------------------------------------
@pytest.mark.parametrize("domain", [PEER_DOMAIN, CLIENT_DOMAIN])
def test_without_a_zap_handler_a_port_refuses_everyone(domain: bytes) -> None:
    """The port fails closed because of `ZAP_ENFORCE_DOMAIN`."""
    context: Context = zmq.Context(io_threads=2)
    server_pair = generate_curve_pair()
    address = Address("127.0.0.1", free_ports(1)[0])
    keys = KeyPair(*map(z85.encode, server_pair))
    port = Port(context, address, domain, lambda: keys, 1_000, Counters(), Connections())
    with context, closing(port):
        for pair in (server_pair, generate_curve_pair()):
            with Dealer(address.port, curve_options(pair, server_pair.public)) as dealer:
                assert not dealer.handshake_succeeds()


# -- new keys without a restart ------------------------------------------------------------------
def test_server_key_is_rotated_without_downtime(
    cluster: Cluster, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Clients first get a trust file with both server certificates, and are then unaffected."""
    trust_file = cluster.directory / "certs" / "trust"
    old_trust = tmp_path / "old-trust"
    old_trust.write_bytes(trust_file.read_bytes())
    # A staged certificate and its new key are not used until they are installed.
    new_certificate = stage_certificate(cluster, "server", "server")
    trust = load_trust(trust_file)
    combined_trust = trust._replace(
        server_certificates=(*trust.server_certificates, new_certificate)
    )
    replace_file(trust_file, combined_trust.text, 0o644)
    with cluster.client() as existing_client:
        existing_client.put("k", "before")
        install_staged_certificate(cluster, "server")
        reload_certificates(cluster)
        existing_client.put("k", "after")
    for name in cluster.names:
        with cluster.client(name) as kv:
            item = kv.get("k")
            assert item is not None
            assert item.value == b"after"
    stale_credentials = {**cluster.client_options(), "cacert": old_trust}
    expect_unavailable(cluster.endpoints("n1")[0], stale_credentials, "--cacert", caplog)


def test_member_key_is_rotated_without_downtime(cluster: Cluster) -> None:
    rotated_node = cluster.follower()
    old_pair = read_key_pair(cluster, rotated_node)
    peer = next(n for n in cluster.names if n != rotated_node)
    stage_certificate(cluster, rotated_node, "node")
    install_staged_certificate(cluster, rotated_node)
    reload_certificates(cluster)
    wait_until(lambda: not peer_port_accepts(cluster, peer, old_pair), "the old key is refused")
    assert peer_port_accepts(cluster, peer, read_key_pair(cluster, rotated_node))
    with cluster.client(peer) as kv, cluster.client(rotated_node) as rotated_client:
        for i in range(5):
            kv.put("renewed", str(i))
            item = rotated_client.get("renewed")
            assert item is not None
            assert item.value == b"%d" % i


def test_failed_reload_keeps_previous_certificates(cluster: Cluster) -> None:
    path = cluster.directory / "certs" / "server.cert"
    original = path.read_bytes()
    path.write_bytes(b"junk")
    try:
        cluster.signal("n1", signal.SIGHUP)
        pattern = r"error +reload: .*server\.cert"
        wait_until(lambda: re.search(pattern, cluster.read_log("n1")), pattern)
    finally:
        path.write_bytes(original)
    with cluster.client("n1") as kv:
        assert kv.count() >= 0


def test_an_expiry_within_thirty_days_is_logged(cluster: Cluster) -> None:
    """Every certificate of this cluster expires within ten days."""
    for name in cluster.names:
        lines = [
            line for line in cluster.read_log(name).splitlines() if " warning certificate: " in line
        ]
        assert any(
            f"{name}.cert expires on" in line or "server.cert expires on" in line for line in lines
        )
        assert any("days" in line for line in lines)


def test_the_status_shows_when_certificates_expire(cluster: Cluster) -> None:
    with cluster.client("n1") as kv:
        certificates = kv.status().node.certificates
    assert {(cert.kind, cert.name) for cert in certificates if not cert.is_client} == {
        *((kind, "") for kind in ("ca", "peer-ca", "server")),
        *(("member", name) for name in cluster.names),
        ("node", "n1"),
    }
    assert all(
        time.time() < cert.expires_at_ms / 1_000 < time.time() + 30 * DAY_S
        for cert in certificates
        if not cert.is_client
    )
