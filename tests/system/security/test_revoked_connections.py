"""A node closes the connections of a revoked key, and clients report that or switch keys."""

import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

import pytest
import zmq
from zmq.utils import z85

from dkv._host.resolver import Resolver
from dkv._protocol import ops
from dkv._protocol.frames import pack_message
from dkv._security.identity import load_identity
from dkv.client import Denied
from dkv.client._config.credentials import CurveKeys
from dkv.client._engine.node_socket import NodeSocket
from dkv_cli.exit_codes import Exit
from tests.support.processes.cluster import Cluster, issue
from tests.support.protocol.outcome import parse_outcomes
from tests.support.waiting import wait_until


def revoke(node: Cluster, name: str) -> None:
    with node.client() as admin:
        # Revoke all certificates issued to `name` until now. The revocation expires at 2**40 s.
        assert admin.execute(ops.AccessRevoke(name, time.time_ns() // 1_000_000, 2**40)).result


def run_dkvctl(node: Cluster, principal: str, *args: str) -> subprocess.CompletedProcess[str]:
    options = [f"--{name}={path}" for name, path in node.client_options(principal).items()]
    command = [sys.executable, "-m", "dkv_cli.ctl.main", f"--endpoint={node.endpoints()[0]}"]
    return subprocess.run([*command, *options, *args], capture_output=True, text=True, timeout=60)


def test_revocation_denies_pending_watch_and_closes_connection(node: Cluster) -> None:
    identity = load_identity(*node.client_options("reader").values(), None)
    with zmq.Context() as context, context.socket(zmq.DEALER) as socket:
        socket.linger = 0
        socket.rcvtimeo = 30_000
        socket.reconnect_ivl = -1
        socket.curve_publickey = z85.encode(identity.pair.public)
        socket.curve_secretkey = z85.encode(identity.pair.secret)
        socket.curve_serverkey = z85.encode(identity.trust.server_keys[0])
        with socket.get_monitor_socket(zmq.EVENT_DISCONNECTED) as monitor:
            socket.connect(f"tcp://{node.endpoints()[0]}")
            socket.send(pack_message(1, (("authenticate", identity.text),)))
            socket.send(pack_message(2, (("watch", b"a", b"b", 1, b"", 30_000),), ttl_ms=40_000))
            socket.recv()
            revoke(node, "reader")
            assert [outcome.code for _id, _index, outcome in parse_outcomes(socket.recv())] == [
                "denied"
            ]
            assert monitor.poll(30_000)
            socket.disable_monitor()
    node.wait_for_log("n1", "admin: admin at 127.0.0.1: access_revoke name='reader'")
    node.wait_for_log("n1", "denied: reader at 127.0.0.1: watch start='a' end='b'")


def test_clients_report_revocation_and_recover_with_new_key(node: Cluster, tmp_path: Path) -> None:
    with node.client(principal="writer") as kv, node.client(principal="writer") as idle_client:
        watches = [client.watch("k") for client in (kv, idle_client)]
        kv.put("other", "1")
        idle_client.get("other")
        revoke(node, "writer")
        for call in (lambda: watches[0].next(30), lambda: kv.put("k", "2"), kv.status):
            with pytest.raises(Denied, match=r"writer.*revoked"):
                call()
        result = run_dkvctl(node, "writer", "watch", "k")
        assert result.returncode == Exit.DENIED
        assert "revoked" in result.stderr
        # The client has reconnected by now, and must still report the reason.
        with pytest.raises(Denied, match=r"writer.*revoked"):
            kv.get("k")

        issue(node.authority, tmp_path, "writer", "writer")
        for name in ("writer.cert", "writer.key"):
            (tmp_path / name).replace(node.directory / "certs" / name)
        kv.put("k", "3")
        assert watches[1].next(30).value == b"3"
        # The watch has separate sockets and switched keys first. The main sockets must follow.
        assert idle_client.get("k").value == b"3"


def test_client_recovers_with_certificate_of_another_principal(node: Cluster) -> None:
    certs = node.directory / "certs"
    for name in ("old", "new"):
        issue(node.authority, certs, name, "writer")
    with node.client(principal="old") as kv:
        kv.put("renamed", "1")
        revoke(node, "old")
        for suffix in ("cert", "key"):
            (certs / f"new.{suffix}").replace(certs / f"old.{suffix}")
        # The client needs a new session, because its session belongs to the old principal.
        kv.put("renamed", "2")


def test_client_without_roles_can_read_node_status(node: Cluster) -> None:
    node.issue("nobody", "client")
    for args in (["status"], ["health"], ["top", "--once"]):
        result = run_dkvctl(node, "nobody", *args)
        assert result.returncode == 0, result.stderr


def test_changing_keys_reconnects_before_sending(shared_node: Cluster) -> None:
    identity = load_identity(*shared_node.client_options("reader").values(), None)
    servers = (z85.encode(identity.trust.server_keys[0]),)
    with zmq.Context() as context:
        keys = CurveKeys(*zmq.curve_keypair(), servers)
        with closing(
            NodeSocket(context.socket, Resolver(), shared_node.endpoints()[0], keys, 1_000)
        ) as socket:
            socket.maintain(0)  # Starts a connection attempt. The argument is the current time.
            wait_until(lambda: socket.send(b""), "the socket is connected")
            socket.set_keys(CurveKeys(*zmq.curve_keypair(), servers))
            assert not socket.send(b"")
            assert [is_up for is_up, _reason in socket.poll_events(0)] == [False]
            assert socket.maintain(0)
            wait_until(lambda: socket.send(b""), "the socket is connected again")
