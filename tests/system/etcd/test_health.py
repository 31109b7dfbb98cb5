"""Every health probe of a real node fails while a component hangs, and recovers afterwards.

A node's etcd port is the child process that serves etcd's API.
"""

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path

import pytest

from dkv.etcd.proto.etcd_pb2 import HealthCheckResponse
from dkv_cli.exit_codes import Exit
from tests.support.c_compiler import NEEDS_PRELOAD, find_c_compiler
from tests.support.etcd.secured import SecuredEtcdCluster
from tests.support.processes.ports import free_ports
from tests.support.waiting import wait_until

pytestmark = NEEDS_PRELOAD
PROBE_PATHS = ("/health", "/readyz", "/livez")


class StallableNode(SecuredEtcdCluster):
    """A secured node with metrics, whose system calls can be made to hang (see hung_calls.c)."""

    def __init__(self, directory: Path) -> None:
        (self._metrics_port,) = free_ports(1)
        super().__init__(directory, 1, f"--metrics-address=127.0.0.1:{self._metrics_port}")
        self._library = directory / "hung_calls.so"
        source = Path(__file__).with_name("hung_calls.c")
        subprocess.run(
            [str(find_c_compiler()), "-shared", "-fPIC", "-o", self._library, source], check=True
        )

    def launcher(self, name: str) -> list[str]:
        variables = [f"LD_PRELOAD={self._library}", f"HANG_LINK={self.directory}/hang"]
        return ["env", *variables, *super().launcher(name)]

    @contextmanager
    def hang(self, target: str) -> Iterator[None]:
        """Make calls hang: "statvfs", writes to "stderr", or fsyncs of paths with `target`."""
        (self.directory / "hang").symlink_to(target)
        try:
            yield
        finally:
            (self.directory / "hang").unlink()

    def get_from_metrics_port(self, path: str) -> tuple[int, str]:
        return get(HTTPConnection("127.0.0.1", self._metrics_port), path)

    def etcd_probe_statuses(self) -> set[int]:
        return {
            get(HTTPSConnection(self.address(), context=self.tls()), path)[0]
            for path in PROBE_PATHS
        }

    def wait_stalled(self, part: str) -> None:
        """Wait until the node's watchdog reports that the component `part` hangs."""
        metric = f'dkv_stalled{{part="{part}"}} 1.0'
        wait_until(
            lambda: metric in self.get_from_metrics_port("/metrics")[1], f"{part} is stalled"
        )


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
def module_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[StallableNode]:
    cluster = StallableNode(tmp_path_factory.mktemp("health"))
    with cluster:
        cluster.serve()
        yield cluster


@pytest.fixture
def node(module_node: StallableNode) -> Iterator[StallableNode]:
    yield module_node
    wait_until(
        lambda: module_node.get_from_metrics_port("/readyz")[0] == 200, "the node has recovered"
    )
    wait_until(lambda: module_node.etcd_probe_statuses() == {200}, "the port has recovered")


@pytest.mark.parametrize(
    ("target", "part", "message"),
    [
        ("/state.db", "state", "state.db"),
        # The component that writes the Raft log also records the log's position in this file.
        ("/watermark", "log", "Raft log"),
        pytest.param("statvfs", "log", "free space", marks=pytest.mark.long),
        pytest.param("stderr", "output", "log output", marks=pytest.mark.long),
    ],
)
def test_every_probe_reports_stalled_component(
    node: StallableNode, target: str, part: str, message: str
) -> None:
    with node.hang(target):
        # Trigger the call that hangs. A hung Raft log must be detected even on an idle node.
        if part == "state":
            node.ctl("put k v")
        elif part == "output":
            node.processes["n1"].send_signal(signal.SIGHUP)
        node.wait_stalled(part)
        for path in ("/livez", "/readyz"):
            status, body = node.get_from_metrics_port(path)
            assert status == 503
            assert message in body
        wait_until(lambda: node.etcd_probe_statuses() == {503}, "the etcd port is unhealthy")
        for option in ("--live", "--ready"):
            assert message in node.ctl(f"health {option}", code=Exit.UNHEALTHY)
        if part == "state":
            # Probes query the stall watchdog directly, but Raft learns of stalls only periodically.
            with node.client() as kv:
                wait_until(
                    lambda: kv.execute("member_list")["members"][0]["stalled"] == part,
                    "the leader knows of the stall",
                )
            assert "0 of 1 voters" in node.ctl("health", code=Exit.UNHEALTHY)
            wait_until(
                lambda: "stalled: this node is stalled on disk I/O" in node.read_log("n1"),
                "the stall is logged",
            )


def test_etcd_port_is_unhealthy_while_node_is_unresponsive(node: StallableNode) -> None:
    with node.tls_grpc() as etcd, etcd.stream("Health.Watch", service="") as changes:
        assert next(changes)["status"] == HealthCheckResponse.SERVING
        with paused(node.processes["n1"].pid):
            wait_until(lambda: node.etcd_probe_statuses() == {503}, "the etcd port is unhealthy")
            assert next(changes)["status"] == HealthCheckResponse.NOT_SERVING
        assert next(changes)["status"] == HealthCheckResponse.SERVING


def test_node_with_unresponsive_etcd_port_is_live_but_not_ready(node: StallableNode) -> None:
    with paused(node.etcd_pid()):
        node.wait_stalled("etcd_port")
        assert node.get_from_metrics_port("/readyz")[0] == 503
        assert node.get_from_metrics_port("/livez")[0] == 200
        assert "etcd port" in node.ctl("health", code=Exit.UNHEALTHY)


@pytest.mark.long
def test_unresponsive_etcd_port_is_restarted(node: StallableNode) -> None:
    os.kill(node.etcd_pid(), signal.SIGSTOP)
    wait_until(lambda: "has not responded" in node.read_log("n1"), "the node kills the port")
    node.wait_ports()
