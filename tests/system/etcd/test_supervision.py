"""A node starts, replaces and ends the process of its etcd port, and survives whatever it does."""

import json
import os
import shutil
import signal
import socket
from pathlib import Path
from urllib.request import urlopen

from dkv.errors import ExitCode
from dkv.limits import MIB
from dkv.security.issuing.writing import replace_file
from dkv.security.trust_file import load_trust
from tests.support.etcd.cluster import EtcdCluster
from tests.support.processes.ports import free_ports
from tests.support.waiting import wait_until
from tests.system.security.test_authentication import make_pair, reload, take_into_use


def runs(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


def test_a_killed_child_comes_back_and_the_log_and_a_metric_tell_it(tmp_path: Path) -> None:
    (metrics,) = free_ports(1)
    options = ("--log-format=json", f"--metrics-address=:{metrics}", f"--value-bytes-max={MIB}")
    with EtcdCluster(tmp_path, 1, options=options) as cluster:
        cluster.serve()
        maps = Path(f"/proc/{cluster.processes['n1'].pid}/maps").read_text()
        assert [name for name in ("aiohttp", "_upb", "cryptography") if name in maps] == []
        os.kill(cluster.etcd_pid(), signal.SIGKILL)
        wait_until(lambda: "died of signal 9" in cluster.read_log("n1"), "the node notices")
        cluster.wait_ports()
        with cluster.grpc() as etcd:
            assert etcd("KV.Put", key=b"k")["header"]["revision"] == 2
        with urlopen(f"http://127.0.0.1:{metrics}/metrics") as answer:
            assert b"\ndkv_etcd_restarts_total 1.0\n" in answer.read()
        assert cluster.stop() == {"n1": 0}
        lines = map(json.loads, cluster.read_log("n1").splitlines())
        said = [(x["level"], x["message"][:21]) for x in lines if x["reason"] == "etcd"]
        start = [("info", "serves etcd's API at "), ("warning", "this cluster takes va")]
        opened = ("warning", "the etcd port is open")
        died = ("warning", "the etcd port died of")
        assert said == [opened, *start, died, *start]


def test_a_child_that_hangs_outlives_neither_a_kill_nor_a_stop_of_its_node(
    own: EtcdCluster,
) -> None:
    first = own.etcd_pid()
    os.kill(first, signal.SIGSTOP)
    own.kill("n1")
    try:
        wait_until(lambda: not runs(first), "the child has ended")
    except AssertionError:
        os.kill(first, signal.SIGKILL)
        raise
    second = own.serve().etcd_pid()
    os.kill(second, signal.SIGSTOP)
    with own.client() as kv:
        kv.put("k", "v")
    assert own.stop() == {"n1": 0}
    assert not runs(second)
    assert "is killed" in own.read_log("n1")
    assert "this cluster takes" not in own.read_log("n1")


def test_ctrl_c_ends_the_port_while_the_gateway_still_answers(tmp_path: Path) -> None:
    class InTerminal(EtcdCluster):
        def launcher(self, name: str) -> list[str]:
            return ["env", "--default-signal=INT", "setsid", *super().launcher(name)]

    with InTerminal(tmp_path, 1) as cluster:
        child = cluster.serve().etcd_pid()
        with cluster.client() as kv:
            os.kill(child, signal.SIGSTOP)  # so the node waits for it
            os.killpg(cluster.processes["n1"].pid, signal.SIGINT)
            wait_until(lambda: "stopping" in cluster.read_log("n1"), "the node begins to stop")
            kv.put("k", "v")
            os.kill(child, signal.SIGCONT)
        assert cluster.wait("n1") == 0
        assert not runs(child)
        assert "warning" not in cluster.read_log("n1").partition("stopping")[2]


def test_a_taken_port_ends_the_start(tmp_path: Path) -> None:
    with EtcdCluster(tmp_path, 1) as cluster:
        with socket.create_server(("127.0.0.1", cluster.etcd_ports["n1"])):
            cluster.start()
            assert cluster.wait("n1") == ExitCode.PORT_TAKEN
        assert "Address already in use. Give --listen-etcd another" in cluster.read_log("n1")


def test_only_a_new_server_key_replaces_the_child(tmp_path: Path) -> None:
    with EtcdCluster(tmp_path, 1, secure=True, options=["--etcd-open"]) as cluster:
        first = cluster.serve().etcd_pid()
        reload(cluster)
        file = tmp_path / "certs" / "trust"
        new = make_pair(cluster, "server", "server")
        replace_file(file, load_trust(file)._replace(server_certificates=(new,)).text, 0o644)
        take_into_use(cluster, "server")
        with cluster.grpc() as etcd:
            etcd("KV.Put", key=b"k")
        assert cluster.etcd_pid() == first
        cluster.signal("n1", signal.SIGHUP)
        wait_until(lambda: not runs(first), "the first child ends")
        cluster.wait_ports()
        with cluster.grpc() as etcd:
            assert etcd("KV.Range", key=b"k")["count"] == 1
        assert "starts again" not in cluster.read_log("n1")


def test_a_node_that_starts_again_by_exec_leaves_no_child_behind(tmp_path: Path) -> None:
    with EtcdCluster(tmp_path, 2) as cluster:
        cluster.serve()
        cluster.kill("n2")
        shutil.rmtree(cluster.data_dir("n2"))
        cluster.start("n2")
        wait_until(lambda: "waits to join" in cluster.read_log("n2"), "n2 has started again")
        tasks = Path(f"/proc/{cluster.processes['n2'].pid}/task")
        assert not any(path.read_text() for path in tasks.glob("*/children"))
        assert "starts again in" not in cluster.read_log("n2")
