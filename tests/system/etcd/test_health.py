"""Every probe of a real node reports a part that hangs, and recovers with it."""

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path

import pytest

from tests.storage.crash.recording import compiler
from tests.support.etcd.secured import SecuredEtcdCluster
from tests.support.processes.ports import free_ports
from tests.support.waiting import wait_until

pytestmark = pytest.mark.skipif(compiler() is None, reason="no C compiler is installed")
PAGES = ("/health", "/readyz", "/livez")


class Probed(SecuredEtcdCluster):
    """One secured node with metrics, in which calls on chosen files can hang."""

    def __init__(self, directory: Path) -> None:
        (self._metrics_port,) = free_ports(1)
        super().__init__(directory, 1, f"--metrics-address=127.0.0.1:{self._metrics_port}")
        self._library = directory / "hung_calls.so"
        source = Path(__file__).with_name("hung_calls.c")
        subprocess.run(
            [str(compiler()), "-shared", "-fPIC", "-o", self._library, source], check=True
        )

    def launcher(self, name: str) -> list[str]:
        variables = [f"LD_PRELOAD={self._library}", f"HANG_LINK={self.directory}/hang"]
        return ["env", *variables, *super().launcher(name)]

    @contextmanager
    def hung(self, what: str) -> Iterator[None]:
        (self.directory / "hang").symlink_to(what)
        try:
            yield
        finally:
            (self.directory / "hang").unlink()

    def node_page(self, path: str) -> tuple[int, str]:
        return get(HTTPConnection("127.0.0.1", self._metrics_port), path)

    def port_statuses(self) -> set[int]:
        return {get(HTTPSConnection(self.address(), context=self.tls()), p)[0] for p in PAGES}

    def wait_stalled(self, part: str) -> None:
        metric = f'dkv_stalled{{part="{part}"}} 1.0'
        wait_until(lambda: metric in self.node_page("/metrics")[1], f"{part} is stalled")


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
def started(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Probed]:
    cluster = Probed(tmp_path_factory.mktemp("health"))
    with cluster:
        cluster.serve()
        yield cluster


@pytest.fixture
def node(started: Probed) -> Iterator[Probed]:
    yield started
    wait_until(lambda: started.node_page("/readyz")[0] == 200, "the node has recovered")
    wait_until(lambda: started.port_statuses() == {200}, "the port has recovered")


@pytest.mark.parametrize(
    ("what", "part", "words"),
    [
        ("/state.db", "state", "state.db"),
        ("/watermark", "log", "watermark"),
        pytest.param("statvfs", "log", "free space", marks=pytest.mark.long),
        pytest.param("stderr", "output", "log output", marks=pytest.mark.long),
    ],
)
def test_every_probe_reports_a_stalled_part(node: Probed, what: str, part: str, words: str) -> None:
    with node.hung(what):
        # The log gets no such help: probes must find its hung disk while the node is idle.
        if part == "state":
            node.ctl("put k v")
        elif part == "output":
            node.processes["n1"].send_signal(signal.SIGHUP)
        node.wait_stalled(part)
        for path in ("/livez", "/readyz"):
            status, body = node.node_page(path)
            assert status == 503
            assert words in body
        wait_until(lambda: node.port_statuses() == {503}, "the port notices")
        for option in ("--live", "--ready"):
            assert words in node.ctl(f"health {option}", code=8)
        if part == "state":
            # Probes read the watchdog directly, while consensus is told only periodically.
            with node.client() as kv:
                wait_until(
                    lambda: kv.execute("member_list")["members"][0]["stalled"] == part,
                    "the leader knows of the stall",
                )
            assert "0 of 1 voters" in node.ctl("health", code=8)
            wait_until(
                lambda: "stalled: this node has waited" in node.read_log("n1"), "it is logged"
            )


def test_the_port_reports_a_node_that_does_not_respond(node: Probed) -> None:
    with paused(node.processes["n1"].pid):
        wait_until(lambda: node.port_statuses() == {503}, "the port notices")


def test_a_node_whose_port_does_not_respond_is_live_but_not_ready(node: Probed) -> None:
    with paused(node.etcd_pid()):
        node.wait_stalled("etcd_port")
        assert node.node_page("/readyz")[0] == 503
        assert node.node_page("/livez")[0] == 200
        assert "etcd port" in node.ctl("health", code=8)


@pytest.mark.long
def test_a_port_that_does_not_respond_is_restarted(node: Probed) -> None:
    os.kill(node.etcd_pid(), signal.SIGSTOP)
    wait_until(lambda: "has not responded" in node.read_log("n1"), "the node kills the port")
    node.wait_ports()
