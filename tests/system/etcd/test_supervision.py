"""A node starts, restarts and stops the child process that serves etcd's API (the "etcd port").

`--etcd-open` allows etcd clients without credentials.
"""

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
from tests.support.processes.certificates import (
    install_staged_certificate,
    reload_certificates,
    stage_certificate,
)
from tests.support.processes.ports import free_ports
from tests.support.waiting import wait_until


def is_running(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


def test_killed_child_is_restarted_logged_and_counted(tmp_path: Path) -> None:
    (metrics_port,) = free_ports(1)
    options = (
        "--log-format=json",
        f"--metrics-address=:{metrics_port}",
        f"--value-bytes-max={MIB}",
    )
    with EtcdCluster(tmp_path, 1, options=options) as cluster:
        cluster.serve()
        # Only the child may load the HTTP, protobuf (`_upb`) and TLS libraries.
        maps = Path(f"/proc/{cluster.processes['n1'].pid}/maps").read_text()
        assert [name for name in ("aiohttp", "_upb", "cryptography") if name in maps] == []
        os.kill(cluster.etcd_pid(), signal.SIGKILL)
        wait_until(
            lambda: "was killed by signal 9" in cluster.read_log("n1"), "the node logs the crash"
        )
        cluster.wait_ports()
        with cluster.grpc() as etcd:
            assert etcd("KV.Put", key=b"k")["header"]["revision"] == 2
        with urlopen(f"http://127.0.0.1:{metrics_port}/metrics") as response:
            assert b"\ndkv_etcd_restarts_total 1.0\n" in response.read()
        assert cluster.stop() == {"n1": 0}
        lines = map(json.loads, cluster.read_log("n1").splitlines())
        messages = [
            (line["level"], line["message"][:21]) for line in lines if line["reason"] == "etcd"
        ]
        startup_messages = [("info", "serving the etcd API "), ("warning", "this cluster limits v")]
        open_warning = ("warning", "authentication is dis")
        crash_warning = ("warning", "the etcd API process ")
        assert messages == [open_warning, *startup_messages, crash_warning, *startup_messages]


def test_hung_child_does_not_outlive_its_node(
    fresh_node: EtcdCluster,
) -> None:
    first_pid = fresh_node.etcd_pid()
    os.kill(first_pid, signal.SIGSTOP)
    fresh_node.kill("n1")
    try:
        wait_until(lambda: not is_running(first_pid), "the child has exited")
    except AssertionError:
        os.kill(first_pid, signal.SIGKILL)
        raise
    second_pid = fresh_node.serve().etcd_pid()
    os.kill(second_pid, signal.SIGSTOP)
    with fresh_node.client() as kv:
        kv.put("k", "v")
    assert fresh_node.stop() == {"n1": 0}
    assert not is_running(second_pid)
    assert "this cluster limits" not in fresh_node.read_log("n1")
    assert "did not exit within" in fresh_node.read_log("n1")


def test_ctrl_c_stops_child_while_node_still_serves(tmp_path: Path) -> None:
    class ProcessGroupCluster(EtcdCluster):
        def launcher(self, name: str) -> list[str]:
            return ["env", "--default-signal=INT", "setsid", *super().launcher(name)]

    with ProcessGroupCluster(tmp_path, 1) as cluster:
        child = cluster.serve().etcd_pid()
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
    with EtcdCluster(tmp_path, 1) as cluster:
        with socket.create_server(("127.0.0.1", cluster.etcd_ports["n1"])):
            cluster.start()
            assert cluster.wait("n1") == ExitCode.PORT_TAKEN
        assert (
            "Address already in use; choose another address with --listen-etcd"
            in cluster.read_log("n1")
        )


def test_reload_restarts_child_only_for_new_server_key(tmp_path: Path) -> None:
    with EtcdCluster(tmp_path, 1, secure=True, options=["--etcd-open"]) as cluster:
        first_pid = cluster.serve().etcd_pid()
        reload_certificates(cluster)
        # Create a new server key, list it in the file of trusted keys, and then install it.
        file = tmp_path / "certs" / "trust"
        certificate = stage_certificate(cluster, "server", "server")
        replace_file(
            file, load_trust(file)._replace(server_certificates=(certificate,)).text, 0o644
        )
        install_staged_certificate(cluster, "server")
        with cluster.grpc() as etcd:
            etcd("KV.Put", key=b"k")
        assert cluster.etcd_pid() == first_pid
        cluster.signal("n1", signal.SIGHUP)
        wait_until(lambda: not is_running(first_pid), "the first child exits")
        cluster.wait_ports()
        with cluster.grpc() as etcd:
            assert etcd("KV.Range", key=b"k")["count"] == 1
        assert "restarting" not in cluster.read_log("n1")


def test_re_executed_node_leaves_no_child_behind(tmp_path: Path) -> None:
    with EtcdCluster(tmp_path, 2) as cluster:
        cluster.serve()
        cluster.kill("n2")
        shutil.rmtree(cluster.data_dir("n2"))
        # After losing its disk, the node re-executes itself to switch from bootstrapping to
        # joining.
        cluster.start("n2")
        wait_until(lambda: "waiting to join" in cluster.read_log("n2"), "n2 has re-executed itself")
        tasks = Path(f"/proc/{cluster.processes['n2'].pid}/task")
        assert not any(path.read_text() for path in tasks.glob("*/children"))
        assert "restarting it in" not in cluster.read_log("n2")
