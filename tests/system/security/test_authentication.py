"""Access control at the ports: which keys and certificates are accepted, and the errors."""

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import zmq
from zmq.utils import z85

from dkv.client import Client, Denied, Unavailable
from dkv.counters import Counters
from dkv.errors import DkvError
from dkv.ids import Address
from dkv.protocol.ops import OPERATIONS, operation
from dkv.release import CURRENT_RELEASE
from dkv.security.certificate import Certificate
from dkv.security.errors import CertificateError
from dkv.security.identity import CURVE_KEY_KIND
from dkv.security.issuing.authority import DAY_S, Authority, create_authority
from dkv.security.issuing.writing import (
    create_file,
    generate_curve_pair,
    replace_file,
    write_secret,
)
from dkv.security.secrets import CurvePair
from dkv.security.trust_file import load_trust
from dkv_actors.net.connections import Connections
from dkv_actors.net.mailbox import Context
from dkv_actors.net.sockets import CLIENT_DOMAIN, PEER_DOMAIN, KeyPair, Port
from dkv_cli.exit_codes import Exit
from tests.support.processes.attackers import (
    Dealer,
    ProtocolClient,
    curve_options,
    read_certificate_file,
    read_key_pair,
    reply_code,
)
from tests.support.processes.cluster import Cluster, issue
from tests.support.processes.ports import free_ports
from tests.support.waiting import wait_until

Files = dict[str, Any]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three secured nodes, shared by all tests here."""
    with Cluster(tmp_path_factory.mktemp("access") / "cluster") as started:
        started.start()
        started.wait_serving()
        yield started
        assert all(process.poll() is None for process in started.processes.values())
        assert not [n for n in started.names if "Traceback" in started.read_log(n)]


@pytest.fixture(scope="module")
def others(cluster: Cluster) -> Authority:
    """Another authority in its own folder. It knows our server key, but none of our secrets."""
    directory = cluster.directory / "others"
    directory.mkdir()
    return create_authority(directory / "authority.key", None)


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def files_of(directory: Path, who: str) -> Files:
    return {
        "cert": directory / f"{who}.cert",
        "key": directory / f"{who}.key",
        "cacert": directory / "trust",
    }


def lay_out(
    directory: Path, authority: Authority, server_key: bytes, client: Certificate, pair: CurvePair
) -> Files:
    """Write a client's three files, as this authority would issue them."""
    directory.mkdir(exist_ok=True, parents=True)
    server = authority.certify("server", server_key, "server", now_ms(), 9)
    trust = authority.create_trust(int(time.time()), 9)._replace(server_certificates=(server,))
    create_file(directory / "trust", trust.text, 0o644)
    create_file(directory / "me.cert", client.text, 0o644)
    write_secret(directory / "me.key", CURVE_KEY_KIND, pair.secret, None)
    return files_of(directory, "me")


def told(endpoint: str, files: Files) -> DkvError:
    """The error of the library when it uses these files."""
    with pytest.raises(DkvError) as caught, Client(endpoint, timeout=2.0, pin=True, **files) as kv:
        kv.get("k")
    return caught.value


def ctl(endpoint: str, files: Files, home: Path) -> tuple[int, str]:
    """Run `dkvctl get k`. Returns the exit code and the text on standard error."""
    options = [f"--{name}={path}" for name, path in files.items()]
    options += [f"--endpoint={endpoint}", "--timeout=2"]
    done = subprocess.run(
        [sys.executable, "-m", "dkv_cli.ctl.main", *options, "--pin", "get", "k"],
        capture_output=True,
        text=True,
        check=False,
        env={k: v for k, v in os.environ.items() if not k.startswith("DKV")}
        | {"XDG_CONFIG_HOME": str(home)},
    )
    assert "Traceback" not in done.stderr
    return done.returncode, done.stderr


# -- errors that differ ----------------------------------------------------------------------------
def test_a_wrong_server_key_has_its_own_error(
    cluster: Cluster, others: Authority, tmp_path: Path
) -> None:
    """The trust file belongs to another cluster: its authority vouches for another server key."""
    pair = generate_curve_pair()
    mine = others.certify("anna", pair.public, "writer", now_ms(), 9)
    files = lay_out(tmp_path / "me", others, generate_curve_pair().public, mine, pair)
    (endpoint,) = cluster.endpoints("n1")
    error = told(endpoint, files)
    assert isinstance(error, Unavailable)
    assert "does not prove the server key of the trust file" in str(error)
    code, said = ctl(endpoint, files, tmp_path)
    assert code == Exit.UNAVAILABLE
    assert "does not prove the server key of the trust file" in said


@pytest.mark.smoke
def test_a_certificate_of_another_authority_has_its_own_error(
    cluster: Cluster, others: Authority, tmp_path: Path
) -> None:
    """The server key is right, so the node itself judges the certificate."""
    pair = generate_curve_pair()
    mine = others.certify("anna", pair.public, "admin", now_ms(), 9)
    files = lay_out(tmp_path / "me", others, read_key_pair(cluster, "server").public, mine, pair)
    (endpoint,) = cluster.endpoints("n1")
    error = told(endpoint, files)
    assert isinstance(error, Denied)
    assert "not signed by this cluster's authority" in str(error)
    code, said = ctl(endpoint, files, tmp_path)
    assert code == Exit.DENIED
    assert "not signed by this cluster's authority" in said


def test_an_expired_certificate_has_its_own_error(cluster: Cluster, tmp_path: Path) -> None:
    """The library does not even connect.

    A client without such a check gets the error from the node.
    """
    pair, old = expired(cluster)
    server_key = read_key_pair(cluster, "server").public
    files = lay_out(tmp_path / "me", cluster.authority, server_key, old, pair)
    (endpoint,) = cluster.endpoints("n1")
    error = told(endpoint, files)
    assert isinstance(error, CertificateError)
    assert "expired on" in str(error)
    code, said = ctl(endpoint, files, tmp_path)
    assert code == Exit.DENIED
    assert "expired on" in said
    with ProtocolClient(cluster, "n1", pair=pair) as caller:
        reply = caller.present(old.text)
        assert reply_code(reply) == "certificate_expired"
        assert reply.errors is not None
        assert "expired on" in reply.errors[0]["words"]
        assert reply_code(caller.request("get", key=b"k")) == "certificate_needed"


def expired(cluster: Cluster) -> tuple[CurvePair, Certificate]:
    pair = generate_curve_pair()
    then_ms = now_ms() - 9 * DAY_S * 1_000
    return pair, cluster.authority.certify("anna", pair.public, "admin", then_ms, 1)


def test_a_node_that_is_down_has_its_own_error(cluster: Cluster, tmp_path: Path) -> None:
    endpoint = f"127.0.0.1:{free_ports(1)[0]}"
    files = cluster.client_options()
    error = told(endpoint, files)
    assert isinstance(error, Unavailable)
    assert "nothing answers there" in str(error)
    code, said = ctl(endpoint, files, tmp_path)
    assert code == Exit.UNAVAILABLE
    assert "nothing answers there" in said


# -- roles -----------------------------------------------------------------------------------------
ALLOWED = {"admin": {"put", "get"}, "writer": {"put", "get"}, "reader": {"get"}}


@pytest.mark.parametrize("role", ALLOWED)
@pytest.mark.smoke
def test_a_role_allows_what_it_includes_and_no_more(cluster: Cluster, role: str) -> None:
    with ProtocolClient(cluster, "n1", role) as caller:
        replies = {
            "put": caller.request("put", key=b"role", value=role.encode()),
            "get": caller.request("get", key=b"role"),
        }
        assert {op for op, reply in replies.items() if reply_code(reply) == "ok"} == ALLOWED[role]
        denied = {reply_code(r) for op, r in replies.items() if op not in ALLOWED[role]}
        assert denied <= {"denied"}


def test_the_library_tells_a_reader_which_role_it_lacks(cluster: Cluster) -> None:
    with cluster.client(principal="reader") as kv:
        assert kv.count() >= 0
        with pytest.raises(Denied, match="reader has the role reader"):
            kv.put("k", "v")


def test_the_role_is_checked_for_each_operation_of_a_message(cluster: Cluster) -> None:
    with ProtocolClient(cluster, "n1", "reader") as caller:
        ops = operation("get", key=b"role"), operation("put", key=b"role", value=b"x")
        caller.send(*ops)
        replies = [caller.receive() for _ in ops]
        assert {reply.place: reply_code(reply) for reply in replies} == {0: "ok", 1: "denied"}


@pytest.mark.smoke
def test_a_guest_may_only_present_itself(cluster: Cluster) -> None:
    said = {}
    for op in OPERATIONS:  # one guest per op: a single one would soon be ignored
        with ProtocolClient(cluster, "n1") as guest:
            said[op] = reply_code(guest.request(op))
    assert said.pop("present") != "ok"
    assert set(said.values()) == {"certificate_needed"}


@pytest.mark.parametrize("who", ["admin", "n1", "server"])
def test_a_foreign_certificate_with_ones_own_key_is_refused(cluster: Cluster, who: str) -> None:
    with ProtocolClient(cluster, "n1") as guest:
        assert (
            reply_code(guest.present(read_certificate_file(cluster, who))) == "certificate_refused"
        )
        assert reply_code(guest.request("get", key=b"k")) == "certificate_needed"


def test_a_server_certificate_is_refused_for_a_client(cluster: Cluster) -> None:
    with ProtocolClient(cluster, "n1", pair=read_key_pair(cluster, "server")) as caller:
        assert (
            reply_code(caller.present(read_certificate_file(cluster, "server")))
            == "certificate_refused"
        )
        assert reply_code(caller.request("get", key=b"k")) == "certificate_needed"


def test_a_node_certificate_only_allows_its_node_to_join(cluster: Cluster) -> None:
    with ProtocolClient(cluster, "n1", pair=read_key_pair(cluster, "n2")) as caller:
        assert reply_code(caller.present(read_certificate_file(cluster, "n2"))) == "ok"
        assert reply_code(caller.request("introduce")) == "ok"
        assert reply_code(caller.request("get", key=b"k")) == "denied"
        assert reply_code(caller.request("put", key=b"k", value=b"v")) == "denied"
        assert reply_code(caller.request("join", name="n3", disk=5)) == "denied"
        assert (
            reply_code(caller.request("join", name="n2", disk=5, level=CURRENT_RELEASE.level))
            == "another_disk"
        )


def test_a_certificate_is_remembered_only_for_its_key(cluster: Cluster) -> None:
    with ProtocolClient(cluster, "n1", "admin"), ProtocolClient(cluster, "n1") as guest:
        assert reply_code(guest.request("get", key=b"k")) == "certificate_needed"
    with ProtocolClient(cluster, "n1", pair=read_key_pair(cluster, "admin")) as again:
        assert reply_code(again.request("get", key=b"k")) == "ok"


def test_a_routing_id_gives_no_access_and_steals_no_reply(cluster: Cluster) -> None:
    """A guest that uses an admin's routing id is refused, and the admin receives its replies."""
    same = [(zmq.ROUTING_ID, b"the admin")]
    with (
        ProtocolClient(cluster, "n1", "admin", options=same) as admin,
        ProtocolClient(cluster, "n1", options=same) as spoofer,
    ):
        spoofer.send(operation("get", key=b"k"))
        for _ in range(20):
            assert reply_code(admin.request("get", key=b"k")) == "ok"
        while spoofer.has_reply():
            assert reply_code(spoofer.receive()) == "certificate_needed"


# -- the peer port ---------------------------------------------------------------------------------
def lets_in(cluster: Cluster, node: str, pair: CurvePair) -> bool:
    keys = curve_options(pair, read_key_pair(cluster, node).public)
    with Dealer(cluster.peer_ports[node], keys) as dealer:
        return dealer.handshake_succeeds()


def test_the_peer_port_accepts_a_members_key(cluster: Cluster) -> None:
    assert lets_in(cluster, "n1", read_key_pair(cluster, "n2"))


@pytest.mark.parametrize("who", ["admin", "writer", "server", ""])
@pytest.mark.smoke
def test_the_peer_port_refuses_clients_and_strangers(cluster: Cluster, who: str) -> None:
    assert not lets_in(cluster, "n1", read_key_pair(cluster, who) if who else generate_curve_pair())


PLAIN = [(zmq.PLAIN_USERNAME, b"admin"), (zmq.PLAIN_PASSWORD, b"admin")]


@pytest.mark.parametrize("options", [[], PLAIN], ids=["NULL", "PLAIN"])
@pytest.mark.parametrize("door", ["clients", "peers"])
@pytest.mark.smoke
def test_connections_without_curve_are_refused(
    cluster: Cluster, door: str, options: list[tuple[int, Any]]
) -> None:
    with Dealer(getattr(cluster, door)["n1"], options) as dealer:
        assert not dealer.handshake_succeeds()


def test_an_insecure_client_is_told_that_it_needs_a_certificate(
    cluster: Cluster,
) -> None:
    error = told(cluster.endpoints("n1")[0], {"insecure": True})
    assert "it requires a certificate" in str(error)


# -- without a ZAP handler -------------------------------------------------------------------------
@pytest.mark.parametrize("domain", [PEER_DOMAIN, CLIENT_DOMAIN])
def test_without_a_zap_handler_a_port_refuses_everyone(domain: bytes) -> None:
    """The port fails closed because of `ZAP_ENFORCE_DOMAIN`."""
    context: Context = zmq.Context(io_threads=2)
    own = generate_curve_pair()
    here = Address("127.0.0.1", free_ports(1)[0])
    keys = KeyPair(*map(z85.encode, own))
    port = Port(context, here, domain, lambda: keys, 1_000, Counters(), Connections())
    with context, closing(port):
        for pair in (own, generate_curve_pair()):
            with Dealer(here.port, curve_options(pair, own.public)) as dealer:
                assert not dealer.handshake_succeeds()


# -- new keys without a restart ------------------------------------------------------------------
def reload(cluster: Cluster) -> None:
    """Send SIGHUP to all nodes, and wait until each has logged that it has read its files."""
    said = {name: cluster.read_log(name).count("were read again") for name in cluster.names}
    for name in cluster.names:
        cluster.signal(name, signal.SIGHUP)
    for name, times in said.items():
        wait_until(partial(_has_reloaded, cluster, name, times), f"{name} has reloaded")


def _has_reloaded(cluster: Cluster, name: str, times: int) -> bool:
    return cluster.read_log(name).count("were read again") > times


def test_a_server_pair_is_replaced_while_the_cluster_serves(
    cluster: Cluster, tmp_path: Path
) -> None:
    """The trust file with both servers is distributed first.

    Clients that have it notice nothing.
    """
    trust_file = cluster.directory / "certs" / "trust"
    old_trust = tmp_path / "old-trust"
    old_trust.write_bytes(trust_file.read_bytes())
    new = make_pair(cluster, "server", "server")
    trust = load_trust(trust_file)
    both = trust._replace(server_certificates=(*trust.server_certificates, new))
    replace_file(trust_file, both.text, 0o644)
    with cluster.client() as connected:
        connected.put("k", "before")
        take_into_use(cluster, "server")
        reload(cluster)
        connected.put("k", "after")
    for name in cluster.names:
        with cluster.client(name) as kv:
            item = kv.get("k")
            assert item is not None
            assert item.value == b"after"
    late = {**cluster.client_options(), "cacert": old_trust}
    assert "does not prove the server key" in str(told(cluster.endpoints("n1")[0], late))


def make_pair(cluster: Cluster, name: str, role: str) -> Certificate:
    """Issue a new pair that is not in use yet."""
    drafts = cluster.directory / "drafts"
    drafts.mkdir(exist_ok=True)
    made: Certificate = issue(cluster.authority, drafts, name, role)
    return made


def take_into_use(cluster: Cluster, name: str) -> None:
    for kind in ("cert", "key"):
        file = f"{name}.{kind}"
        os.replace(cluster.directory / "drafts" / file, cluster.directory / "certs" / file)


def test_a_members_pair_is_replaced_while_the_cluster_serves(cluster: Cluster) -> None:
    renewed = next(n for n in cluster.names if n != cluster.leader())
    old = read_key_pair(cluster, renewed)
    asked = next(n for n in cluster.names if n != renewed)
    make_pair(cluster, renewed, "node")
    take_into_use(cluster, renewed)
    reload(cluster)
    assert lets_in(cluster, asked, read_key_pair(cluster, renewed))
    assert not lets_in(cluster, asked, old)
    with cluster.client(asked) as kv, cluster.client(renewed) as at_renewed:
        for i in range(5):
            kv.put("renewed", str(i))
            item = at_renewed.get("renewed")
            assert item is not None
            assert item.value == b"%d" % i


def test_unreadable_files_change_nothing(cluster: Cluster) -> None:
    path = cluster.directory / "certs" / "server.cert"
    good = path.read_bytes()
    path.write_bytes(b"junk")
    try:
        cluster.signal("n1", signal.SIGHUP)
        words = " reload: .*the previous certificates stay in use"  # not what it finds itself
        wait_until(lambda: re.search(words, cluster.read_log("n1")), words)
    finally:
        path.write_bytes(good)
    with cluster.client("n1") as kv:
        assert kv.count() >= 0


def test_an_expiry_within_thirty_days_is_logged(cluster: Cluster) -> None:
    """Every certificate of this cluster expires within ten days."""
    for name in cluster.names:
        lines = [x for x in cluster.read_log(name).splitlines() if " warning certificate: " in x]
        assert any(f"{name}.cert ends on" in x or "server.cert ends on" in x for x in lines)
        assert any("days" in x for x in lines)


def test_the_status_shows_when_certificates_expire(cluster: Cluster) -> None:
    with cluster.client("n1") as kv:
        ends = kv.status()["node"]["certificate_ends"]
    others = {"of n2", "of n3", "of the authority"}
    assert {Path(name).name for name in ends} == {"n1.cert", "server.cert", *others}
    assert all(time.time() < end / 1_000 < time.time() + 30 * DAY_S for end in ends.values())
