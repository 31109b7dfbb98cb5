"""A real node ends the connections of a revoked key, and clients say why or take a new key."""

import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

import pytest
import zmq
from zmq.utils import z85

from dkv.client import Denied
from dkv.client.node_socket import CurveKeys, NodeSocket
from dkv.host.resolver import Resolver
from dkv.protocol.frames import pack_message
from dkv.security.identity import load_identity
from tests.support.outcome import parse_outcomes
from tests.support.processes.cluster import Cluster, issue
from tests.support.waiting import wait_until


def revoke(node: Cluster, name: str) -> None:
    with node.client() as admin:
        assert admin.execute("access_revoke", name, time.time_ns() // 1_000_000, 2**40)


def ctl(node: Cluster, who: str, *words: str) -> "subprocess.CompletedProcess[str]":
    options = [f"--{name}={path}" for name, path in node.client_options(who).items()]
    command = [sys.executable, "-m", "dkv_cli.ctl.main", f"--endpoint={node.endpoints()[0]}"]
    return subprocess.run([*command, *options, *words], capture_output=True, text=True, timeout=60)


def test_a_watch_is_denied_and_then_its_connection_ends(node: Cluster) -> None:
    who = load_identity(*node.client_options("reader").values(), None)
    with zmq.Context() as context, context.socket(zmq.DEALER) as socket:
        socket.linger = 0
        socket.rcvtimeo = 30_000
        socket.reconnect_ivl = -1
        socket.curve_publickey = z85.encode(who.pair.public)
        socket.curve_secretkey = z85.encode(who.pair.secret)
        socket.curve_serverkey = z85.encode(who.trust.servers(int(time.time()))[0].curve_key)
        with socket.get_monitor_socket(zmq.EVENT_DISCONNECTED) as monitor:
            socket.connect(f"tcp://{node.endpoints()[0]}")
            socket.send(pack_message(1, (("present", who.text),)))
            socket.send(pack_message(2, (("watch", b"a", b"b", 1, b"", 30_000),), ttl_ms=40_000))
            socket.recv()
            revoke(node, "reader")
            assert [told.code for _id, _place, told in parse_outcomes(socket.recv())] == ["denied"]
            assert monitor.poll(30_000)
            socket.disable_monitor()
    wait_until(
        lambda: "admin: admin at 127.0.0.1: access_revoke name='reader'" in node.read_log("n1"),
        "it is logged",
    )
    wait_until(
        lambda: "denied: reader at 127.0.0.1: watch start='a' end='b'" in node.read_log("n1"),
        "it is logged",
    )


def test_clients_say_why_and_go_on_with_a_new_key(node: Cluster, tmp_path: Path) -> None:
    with node.client(principal="writer") as kv, node.client(principal="writer") as idle:
        watches = [each.watch("k") for each in (kv, idle)]
        kv.put("other", "1")
        idle.get("other")
        revoke(node, "writer")
        for call in (lambda: watches[0].next(30), lambda: kv.put("k", "2"), kv.status):
            with pytest.raises(Denied, match="writer is revoked"):
                call()
        ended = ctl(node, "writer", "watch", "k")
        assert (ended.returncode, "writer is revoked" in ended.stderr) == (7, True)
        with pytest.raises(Denied, match="writer is revoked"):  # at a new connection by now
            kv.get("k")

        issue(node.authority, tmp_path, "writer", "writer")
        for name in ("writer.cert", "writer.key"):
            (tmp_path / name).replace(node.directory / "certs" / name)
        kv.put("k", "3")
        assert watches[1].next(30).value == b"3"
        assert idle.get("k").value == b"3"  # its watch has sockets of its own, and renewed first


def test_a_client_goes_on_with_the_certificate_of_another_name(node: Cluster) -> None:
    certs = node.directory / "certs"
    for name in ("old", "new"):
        issue(node.authority, certs, name, "writer")
    with node.client(principal="old") as kv:
        kv.put("renamed", "1")
        revoke(node, "old")
        for suffix in ("cert", "key"):
            (certs / f"new.{suffix}").replace(certs / f"old.{suffix}")
        kv.put("renamed", "2")  # its session belongs to the old name


def test_a_restricted_name_can_look_at_the_nodes(node: Cluster) -> None:
    with node.client() as admin:
        admin.execute("access_require", True)
    wait_until(lambda: "access_require on=True" in node.read_log("n1"), "the action is logged")
    for words in (["status"], ["health"], ["top", "--once"]):
        done = ctl(node, "reader", *words)
        assert done.returncode == 0, done.stderr


def test_a_connection_with_the_old_key_takes_no_message_for_the_new_one(node: Cluster) -> None:
    who = load_identity(*node.client_options("reader").values(), None)
    servers = (z85.encode(who.trust.servers(int(time.time()))[0].curve_key),)
    with zmq.Context() as context:
        keys = CurveKeys(*zmq.curve_keypair(), servers)
        with closing(NodeSocket(context, Resolver(), node.endpoints()[0], keys, 1_000)) as socket:
            socket.maintain(0)
            wait_until(lambda: socket.send(b""), "it is connected")
            socket.set_keys(CurveKeys(*zmq.curve_keypair(), servers))
            assert not socket.send(b"")
            assert [is_up for is_up, _why in socket.poll_events(0)] == [False]
            assert socket.maintain(0)
            wait_until(lambda: socket.send(b""), "it is connected again")
