"""Metrics and health checks of a cluster, over real ports."""

import json
import re
import shutil
import socket
import subprocess
from pathlib import Path

import pytest

from dkv._errors import ExitCode
from tests.support.processes.cluster import Cluster, StartCluster
from tests.support.processes.metrics import probe, read_metric, wait_for_status
from tests.support.waiting import wait_until


def imported_packages(cluster: Cluster) -> set[str]:
    """Return the top-level packages that n1 has imported so far."""
    packages = re.findall(r"^import time:.*\| +(\w+)", cluster.read_log("n1"), re.MULTILINE)
    return set(packages)


def test_node_imports_no_library_that_it_does_not_use(tmp_path: Path) -> None:
    """Imports dominate the startup time."""
    with Cluster(
        tmp_path, 1, metrics=True, wrapper=["env", "PYTHONPROFILEIMPORTTIME=1"]
    ) as cluster:
        cluster.serve()
        wait_for_status(cluster, "n1", "/readyz", 200)
        assert imported_packages(cluster) >= {"dkv", "zmq", "click", "nacl"}
        optional_packages = {"asyncio", "aiohttp", "rich", "dotenv"}
        assert imported_packages(cluster).isdisjoint(optional_packages)


def test_metrics_are_consistent_and_contain_no_user_data(
    shared_cluster: Cluster, prefix: str
) -> None:
    leader = shared_cluster.leader()
    with shared_cluster.client(leader) as kv:
        for _ in range(20):
            kv.put(f"{prefix}secret-key", b"secret-value")
    assert (
        read_metric(shared_cluster, leader, 'dkv_gateway_requests_total{op="put",outcome="ok"}')
        >= 20
    )
    assert read_metric(shared_cluster, leader, "dkv_raft_commit_seconds_count") >= 20
    assert read_metric(shared_cluster, leader, "dkv_raft_append_seconds_count") >= 20

    def total(metric: str) -> float:
        return sum(read_metric(shared_cluster, name, metric) for name in shared_cluster.names)

    wait_until(lambda: total("dkv_raft_is_leader ") == 1, "one node leads")
    wait_until(lambda: total("dkv_raft_has_leader ") == 3, "all nodes know the leader")
    for name in shared_cluster.names:
        metrics_text = probe(shared_cluster, name, "/metrics").body
        assert "secret-key" not in metrics_text
        assert "secret-value" not in metrics_text
        assert read_metric(shared_cluster, name, "dkv_log_sync_seconds_count") > 0


def test_promtool_accepts_metrics(shared_cluster: Cluster) -> None:
    promtool = shutil.which("promtool")
    if promtool is None:
        pytest.skip("promtool is not installed (Debian: prometheus)")
    for name in shared_cluster.names:
        metrics_text = probe(shared_cluster, name, "/metrics").body
        result = subprocess.run(
            (promtool, "check", "metrics"),
            input=metrics_text,
            capture_output=True,
            text=True,
            check=False,
        )
        assert (result.returncode, result.stdout, result.stderr) == (0, "", "")


def test_idle_and_malformed_http_connections_do_not_block_node(
    shared_cluster: Cluster, prefix: str
) -> None:
    address = ("127.0.0.1", shared_cluster.nodes["n1"].metrics_port)
    idle_connections = [socket.create_connection(address) for _ in range(20)]
    for garbage in (
        b"\x00" * 50_000,
        b"GET /metrics HTTP/9\r\n\r\n",
        b"\xff\r\n\r\n",
        b"PUT / x\r\n",
    ):
        with socket.create_connection(address) as connection:
            connection.sendall(garbage)
    assert probe(shared_cluster, "n1", "/livez") == (200, "ok\n")
    with shared_cluster.client("n1") as kv:
        kv.put(f"{prefix}k", b"v")
    for connection in idle_connections:
        connection.close()


def test_node_without_quorum_is_live_but_not_ready(start_cluster: StartCluster) -> None:
    cluster = start_cluster(2, metrics=True)
    assert wait_for_status(cluster, "n1", "/readyz", 200) == "ok\n"
    cluster.pause("n2")
    assert "[-] read: " in wait_for_status(cluster, "n1", "/readyz", 503)
    assert probe(cluster, "n1", "/livez") == (200, "ok\n")
    cluster.resume("n2")
    checks = wait_for_status(cluster, "n1", "/readyz?verbose", 200).splitlines()
    assert checks[-2:] == ["[+] read: ok", "readyz: ok"]


def test_metrics_port_in_use_fails_startup(tmp_path: Path) -> None:
    with Cluster(tmp_path / "cluster", 1, metrics=True) as cluster, socket.socket() as listener:
        port = cluster.nodes["n1"].metrics_port
        listener.bind(("127.0.0.1", port))
        listener.listen()
        cluster.start()
        assert cluster.wait("n1") == ExitCode.PORT_IN_USE
        assert f":{port}" in cluster.read_log("n1")
        cluster.start(log_format="json")
        assert cluster.wait("n1") == ExitCode.PORT_IN_USE
        last_record = json.loads(cluster.read_log("n1").splitlines()[-1])
        assert (last_record["reason"], last_record["level"]) == ("fatal", "error")
        assert f":{port}" in last_record["message"]


@pytest.mark.parametrize("address", ["here", "127.0.0.1:99999", "127.0.0.1:x"])
def test_invalid_metrics_address_fails_startup(tmp_path: Path, address: str) -> None:
    with Cluster(tmp_path / "cluster", 1) as cluster:
        cluster.start(metrics_address=address)
        assert cluster.wait("n1") == ExitCode.MISCONFIGURED
        assert f"--metrics-address '{address}'" in cluster.read_log("n1")
