"""A node starts, restarts and stops its etcd port.

`--etcd-open` allows etcd clients without credentials.
"""

import json
import os
import shutil
import signal
import socket
from pathlib import Path

import pytest

from dkv._errors import ExitCode
from dkv._security.trust_file import load_trust
from dkv_services.certs.writing import replace_file
from tests.support.processes.certificates import (
    install_staged_certificate,
    reload_certificates,
    stage_certificate,
)
from tests.support.processes.cluster import Cluster
from tests.support.processes.metrics import read_metric
from tests.support.waiting import wait_until


def is_running(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False


def test_killed_child_is_restarted_logged_and_counted(tmp_path: Path) -> None:
    options = ("--log-format=json",)
    with Cluster(tmp_path, 1, secure=False, metrics=True, etcd="http", options=options) as cluster:
        cluster.serve()
        # Only the child may load the HTTP, protobuf (`_upb`) and TLS libraries.
        maps = Path(f"/proc/{cluster.processes['n1'].pid}/maps").read_text()
        assert [name for name in ("aiohttp", "_upb", "cryptography") if name in maps] == []
        os.kill(cluster.etcd.pid(), signal.SIGKILL)
        cluster.wait_for_log("n1", "signal 9")
        cluster.etcd.wait_healthy()
        with cluster.etcd.grpc() as etcd:
            assert etcd("KV.Put", key=b"k")["header"]["revision"] == 2
        assert read_metric(cluster, "n1", "dkv_etcd_restarts_total") == 1
        assert cluster.stop() == {"n1": 0}
        lines = map(json.loads, cluster.read_log("n1").splitlines())
        port_lines = [line for line in lines if line["reason"] == "etcd"]
        startup = [("info", f"serving the etcd API on {cluster.etcd.address()}")]
        expected = [("warning", "authentication"), *startup, ("warning", "signal 9"), *startup]
        for line, (level, subject) in zip(port_lines, expected, strict=True):
            assert line["level"] == level
            assert subject in line["message"]


@pytest.mark.nightly
def test_hung_child_does_not_outlive_its_node(
    fresh_node: Cluster,
) -> None:
    first_pid = fresh_node.etcd.pid()
    os.kill(first_pid, signal.SIGSTOP)
    fresh_node.kill("n1")
    try:
        wait_until(lambda: not is_running(first_pid), "the child has exited")
    except AssertionError:
        os.kill(first_pid, signal.SIGKILL)
        raise
    second_pid = fresh_node.serve().etcd.pid()
    os.kill(second_pid, signal.SIGSTOP)
    with fresh_node.client() as kv:
        kv.put("k", "v")
    assert fresh_node.stop() == {"n1": 0}
    assert not is_running(second_pid)
    assert "warning etcd" in fresh_node.read_log("n1").partition("stopping")[2]


def test_ctrl_c_stops_child_while_node_still_serves(tmp_path: Path) -> None:
    wrapper = ["env", "--default-signal=INT", "setsid"]
    with Cluster(tmp_path, 1, secure=False, etcd="http", wrapper=wrapper) as cluster:
        child = cluster.serve().etcd.pid()
        with cluster.client() as kv:
            os.kill(child, signal.SIGSTOP)  # This holds the node in its shutdown.
            os.killpg(cluster.processes["n1"].pid, signal.SIGINT)
            wait_until(lambda: "stopping" in cluster.read_log("n1"), "the node begins to stop")
            kv.put("k", "v")
            os.kill(child, signal.SIGCONT)
        assert cluster.wait("n1") == 0
        assert not is_running(child)
        assert "warning" not in cluster.read_log("n1").partition("stopping")[2]


def test_startup_fails_if_address_is_in_use(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1, secure=False, etcd="http") as cluster:
        with socket.create_server(("127.0.0.1", cluster.nodes["n1"].etcd_port)):
            cluster.start()
            assert cluster.wait("n1") == ExitCode.PORT_IN_USE
        assert "--listen-etcd" in cluster.read_log("n1")


def test_reload_restarts_child_only_for_new_server_key(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1, etcd="http", options=["--etcd-open"]) as cluster:
        first_pid = cluster.serve().etcd.pid()
        reload_certificates(cluster)
        assert cluster.log_messages("n1", "reload") == ["reloaded certificates and keys"]
        # Create a new server key, list it in the file of trusted keys, and then install it.
        file = tmp_path / "certs" / "trust"
        certificate = stage_certificate(cluster, "server", "server")
        trust = load_trust(file)
        pins = (certificate, *trust.server_certificates)
        replace_file(file, trust._replace(server_certificates=pins).text, 0o644)
        with cluster.etcd.grpc() as etcd:
            etcd("KV.Put", key=b"k")
        assert cluster.etcd.pid() == first_pid
        install_staged_certificate(cluster, "server")
        wait_until(lambda: not is_running(first_pid), "the first child exits")
        cluster.etcd.wait_healthy()
        with cluster.etcd.grpc() as etcd:
            assert etcd("KV.Range", key=b"k")["count"] == 1
        assert "restarting" not in cluster.read_log("n1")


@pytest.mark.nightly
def test_re_executed_node_leaves_no_child_behind(tmp_path: Path) -> None:
    with Cluster(tmp_path, 2, secure=False, etcd="http") as cluster:
        cluster.serve()
        cluster.kill("n2")
        shutil.rmtree(cluster.data_dir("n2"))
        # After losing its disk, the node re-executes itself to switch from bootstrapping to
        # joining.
        cluster.start("n2")
        wait_until(lambda: "waiting to join" in cluster.read_log("n2"), "n2 has re-executed itself")
        tasks = Path(f"/proc/{cluster.processes['n2'].pid}/task")
        assert not any(path.read_text() for path in tasks.glob("*/children"))
        assert "restarting it" not in cluster.read_log("n2")
