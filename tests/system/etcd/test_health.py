"""Every health probe of a real node fails while a component hangs, and recovers afterwards."""

import os
import signal
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path

import pytest

from dkv_cli.exit_codes import Exit
from dkv_services.admin.monitoring.member_list import fetch_member_list
from dkv_services.etcd.proto.etcd_pb2 import HealthCheckResponse
from tests.support.external.c_compiler import NEEDS_PRELOAD, build_library
from tests.support.processes.cluster import Cluster
from tests.support.processes.metrics import probe
from tests.support.waiting import wait_until

pytestmark = NEEDS_PRELOAD
PROBE_PATHS = ("/health", "/readyz", "/livez")


@contextmanager
def hang(node: Cluster, target: str) -> Iterator[None]:
    """Make calls hang: "statvfs", writes to "stderr", or fsyncs of paths with `target`."""
    (node.directory / "hang").symlink_to(target)
    try:
        yield
    finally:
        (node.directory / "hang").unlink()


def etcd_probe_statuses(node: Cluster) -> set[int]:
    return {
        get(HTTPSConnection(node.etcd.address(), context=node.etcd.tls()), path)[0]
        for path in PROBE_PATHS
    }


def wait_stalled(node: Cluster, part: str) -> None:
    """Wait until the node's watchdog reports that the component `part` hangs."""
    metric = f'dkv_stalled{{part="{part}"}} 1.0'
    wait_until(lambda: metric in probe(node, "n1", "/metrics")[1], f"{part} is stalled")


def get(connection: HTTPConnection, path: str) -> tuple[int, str]:
    with closing(connection):
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()


@contextmanager
def paused(pid: int) -> Iterator[None]:
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


@pytest.fixture(scope="module")
def module_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A node whose system calls can be made to hang (see hung_calls.c)."""
    directory = tmp_path_factory.mktemp("health")
    library = build_library(Path(__file__).with_name("hung_calls.c"), directory)
    wrapper = ["env", f"LD_PRELOAD={library}", f"HANG_LINK={directory}/hang"]
    cluster = Cluster(directory, 1, metrics=True, etcd="https", wrapper=wrapper)
    with cluster:
        cluster.serve()
        yield cluster


@pytest.fixture
def node(module_node: Cluster) -> Iterator[Cluster]:
    yield module_node
    wait_until(lambda: probe(module_node, "n1", "/readyz")[0] == 200, "the node has recovered")
    wait_until(lambda: etcd_probe_statuses(module_node) == {200}, "the port has recovered")


@pytest.mark.parametrize(
    ("target", "part", "message"),
    [
        ("/state.db", "state", "state.db"),
        # The component that writes the Raft log also records the log's position in this file.
        pytest.param("/watermark", "log", "Raft log", marks=pytest.mark.nightly),
        pytest.param("statvfs", "log", "free space", marks=pytest.mark.nightly),
        pytest.param("stderr", "output", "log output", marks=pytest.mark.nightly),
    ],
)
def test_every_probe_reports_stalled_component(
    node: Cluster, target: str, part: str, message: str
) -> None:
    with hang(node, target):
        # Trigger the call that hangs. A hung Raft log must be detected even on an idle node.
        if part == "state":
            node.ctl("put k v")
        elif part == "output":
            node.processes["n1"].send_signal(signal.SIGHUP)
        wait_stalled(node, part)
        for path in ("/livez", "/readyz"):
            status, body = probe(node, "n1", path)
            assert status == 503
            assert message in body
        wait_until(lambda: etcd_probe_statuses(node) == {503}, "the etcd port is unhealthy")
        for option in ("--live", "--ready"):
            assert message in node.ctl(f"health {option}", code=Exit.UNHEALTHY)
        if part == "state":
            # Probes query the stall watchdog directly, but Raft learns of stalls only periodically.
            with node.client() as kv:
                wait_until(
                    lambda: fetch_member_list(kv).members[0].stalled == part,
                    "the leader knows of the stall",
                )
            assert "0 of 1" in node.ctl("health", code=Exit.UNHEALTHY)
            node.wait_for_log("n1", " stalled: ")


@pytest.mark.nightly
def test_etcd_port_is_unhealthy_while_node_is_unresponsive(node: Cluster) -> None:
    with node.etcd.tls_grpc() as etcd, etcd.stream("Health.Watch", service="") as changes:
        assert next(changes)["status"] == HealthCheckResponse.SERVING
        with paused(node.processes["n1"].pid):
            wait_until(lambda: etcd_probe_statuses(node) == {503}, "the etcd port is unhealthy")
            assert next(changes)["status"] == HealthCheckResponse.NOT_SERVING
        assert next(changes)["status"] == HealthCheckResponse.SERVING


@pytest.mark.nightly
def test_node_with_unresponsive_etcd_port_is_live_but_not_ready(node: Cluster) -> None:
    with paused(node.etcd.pid()):
        wait_stalled(node, "etcd_port")
        assert probe(node, "n1", "/readyz")[0] == 503
        assert probe(node, "n1", "/livez")[0] == 200
        assert "etcd port" in node.ctl("health", code=Exit.UNHEALTHY)


@pytest.mark.nightly
def test_unresponsive_etcd_port_is_restarted(node: Cluster) -> None:
    pid = node.etcd.pid()
    os.kill(pid, signal.SIGSTOP)
    wait_until(lambda: not Path(f"/proc/{pid}").exists(), "the node kills the port")
    node.etcd.wait_healthy()
