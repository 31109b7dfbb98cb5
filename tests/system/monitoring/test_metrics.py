"""Metrics and health checks of a cluster, over real ports."""

import json
import re
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from dkv.errors import ExitCode
from tests.support.processes.cluster import Cluster
from tests.support.processes.metrics_cluster import MetricsCluster


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MetricsCluster]:
    with MetricsCluster(tmp_path_factory.mktemp("metrics") / "cluster") as cluster:
        cluster.start()
        cluster.wait_serving()
        yield cluster


class ImportTracingCluster(MetricsCluster):
    """A cluster whose nodes log every import."""

    def launcher(self, name: str) -> list[str]:
        return [sys.executable, "-X", "importtime", "-m", "dkv_cli.node.main"]

    def imported_packages(self) -> set[str]:
        """Return the top-level packages that n1 has imported so far."""
        packages = re.findall(r"^import time:.*\| +(\w+)", self.read_log("n1"), re.MULTILINE)
        return set(packages)


def test_node_is_ready_before_importing_optional_libraries(tmp_path: Path) -> None:
    """Imports dominate the startup time, so prometheus_client is loaded on the first scrape."""
    with ImportTracingCluster(tmp_path, 1) as cluster:
        cluster.start()
        cluster.wait_serving()
        cluster.wait_for_status("n1", "/readyz", 200)
        assert cluster.imported_packages() >= {"dkv", "zmq", "click", "nacl"}
        optional_packages = {"asyncio", "aiohttp", "rich", "dotenv", "prometheus_client"}
        assert cluster.imported_packages().isdisjoint(optional_packages)
        assert "dkv_raft_term" in cluster.http_get("n1", "/metrics").body
        assert "prometheus_client" in cluster.imported_packages()


def test_metrics_are_consistent_and_contain_no_user_data(cluster: MetricsCluster) -> None:
    leader = cluster.leader()
    with cluster.client(leader) as kv:
        for _ in range(20):
            kv.put(b"secret-key", b"secret-value")
    assert cluster.read_metric(leader, 'dkv_gateway_requests_total{op="put",outcome="ok"}') >= 20
    assert cluster.read_metric(leader, "dkv_raft_commit_seconds_count") >= 20
    assert cluster.read_metric(leader, "dkv_raft_append_seconds_count") >= 20
    assert sum(cluster.read_metric(n, "dkv_raft_is_leader ") for n in cluster.names) == 1
    assert {cluster.read_metric(n, "dkv_raft_has_leader ") for n in cluster.names} == {1}
    for name in cluster.names:
        metrics_text = cluster.http_get(name, "/metrics").body
        assert "secret-key" not in metrics_text
        assert "secret-value" not in metrics_text
        assert cluster.read_metric(name, "dkv_log_sync_seconds_count") > 0


def test_promtool_accepts_metrics(cluster: MetricsCluster) -> None:
    promtool = shutil.which("promtool")
    if promtool is None:
        pytest.skip("promtool is not installed (Debian: prometheus)")
    for name in cluster.names:
        metrics_text = cluster.http_get(name, "/metrics").body
        result = subprocess.run(
            (promtool, "check", "metrics"),
            input=metrics_text,
            capture_output=True,
            text=True,
            check=False,
        )
        assert (result.returncode, result.stdout, result.stderr) == (0, "", "")


def test_idle_and_malformed_http_connections_do_not_block_node(cluster: MetricsCluster) -> None:
    address = ("127.0.0.1", cluster.metrics_ports["n1"])
    idle_connections = [socket.create_connection(address) for _ in range(20)]
    for garbage in (
        b"\x00" * 50_000,
        b"GET /metrics HTTP/9\r\n\r\n",
        b"\xff\r\n\r\n",
        b"PUT / x\r\n",
    ):
        with socket.create_connection(address) as connection:
            connection.sendall(garbage)
    assert cluster.http_get("n1", "/livez") == (200, "ok\n")
    with cluster.client("n1") as kv:
        kv.put(b"k", b"v")
    for connection in idle_connections:
        connection.close()


def test_node_without_quorum_is_live_but_not_ready(cluster: MetricsCluster) -> None:
    assert cluster.wait_for_status("n1", "/readyz", 200) == "ok\n"
    for name in ("n2", "n3"):
        cluster.pause(name)
    try:
        body = cluster.wait_for_status("n1", "/readyz", 503)
        assert "[-] read: " in body
        assert cluster.http_get("n1", "/livez") == (200, "ok\n")
    finally:
        for name in ("n2", "n3"):
            cluster.resume(name)
    checks = cluster.wait_for_status("n1", "/readyz?verbose", 200).splitlines()
    assert checks[-2:] == ["[+] read: ok", "readyz: ok"]


def test_metrics_port_in_use_fails_startup(tmp_path: Path) -> None:
    with MetricsCluster(tmp_path / "cluster", 1) as cluster, socket.socket() as listener:
        listener.bind(("127.0.0.1", cluster.metrics_ports["n1"]))
        listener.listen()
        cluster.start()
        assert cluster.wait("n1") == ExitCode.PORT_TAKEN
        assert "for metrics: Address already in use" in cluster.read_log("n1")
        cluster.start(log_format="json")
        assert cluster.wait("n1") == ExitCode.PORT_TAKEN
        last_record = json.loads(cluster.read_log("n1").splitlines()[-1])
        # "ended" is the log event for the exit of a node.
        assert (last_record["reason"], last_record["level"]) == ("ended", "error")
        assert "for metrics: Address already in use" in last_record["message"]


@pytest.mark.parametrize("address", ["here", "127.0.0.1:99999", "127.0.0.1:x"])
def test_invalid_metrics_address_fails_startup(tmp_path: Path, address: str) -> None:
    with Cluster(tmp_path / "cluster", 1) as cluster:
        cluster.start(metrics_address=address)
        assert cluster.wait("n1") == ExitCode.MISCONFIGURED
        assert f"--metrics-address '{address}'" in cluster.read_log("n1")
