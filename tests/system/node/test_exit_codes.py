"""Starting and stopping a node: each startup error has a clear message and its own exit code."""

import os
import re
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from dkv._errors import ExitCode
from dkv_services.admin.monitoring.member_list import fetch_member_list
from tests.support.processes.cluster import Cluster


def start_expecting_exit(cluster: Cluster, **overrides: str | None) -> tuple[int, str]:
    """Start a node that is expected to fail, and return its exit code and last log line."""
    cluster.start("n1", **overrides)
    code = cluster.wait("n1")
    lines = cluster.read_log("n1").strip().splitlines()
    assert "Traceback" not in cluster.read_log("n1")
    return code, lines[-1]


@pytest.fixture
def initialized_node(single_node: Cluster) -> Cluster:
    """A node that has stored a key and was then shut down cleanly."""
    single_node.start()
    with single_node.client() as kv:
        kv.put("k", "v")
    assert single_node.stop() == {"n1": 0}
    return single_node


def test_data_survives_restart(initialized_node: Cluster) -> None:
    initialized_node.start()
    with initialized_node.client() as kv:
        item = kv.get("k")
        assert item is not None
        assert item.value == b"v"


def test_second_sigterm_stops_node(node: Cluster) -> None:
    with node.client() as kv:
        kv.put("k", "w")
        node.signal("n1", signal.SIGTERM)
        node.signal("n1", signal.SIGTERM)
    assert node.wait("n1") in (0, -signal.SIGTERM)


def test_port_in_use_fails_startup(single_node: Cluster) -> None:
    with socket.create_server(("127.0.0.1", single_node.nodes["n1"].client_port)):
        code, line = start_expecting_exit(single_node)
    assert code == ExitCode.PORT_IN_USE
    assert str(single_node.nodes["n1"].client_port) in line


def test_a_data_directory_in_use_is_refused(shared_node: Cluster) -> None:
    result = subprocess.run(
        [sys.executable, "-m", "dkv_cli.node.main", *shared_node.flags("n1")],
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == ExitCode.LOCKED
    assert str(shared_node.data_dir("n1")) in result.stderr


def test_a_data_directory_of_another_node_is_refused(initialized_node: Cluster) -> None:
    initialized_node.issue("n9", "node")
    initialized_node.options.append("--name=n9")
    code, line = start_expecting_exit(initialized_node, initial_cluster=None)
    assert code == ExitCode.WRONG_DIRECTORY
    assert {"n1", "n9"} <= set(re.findall(r" (n\d)", line))


def test_a_data_directory_of_another_cluster_is_refused(initialized_node: Cluster) -> None:
    code, line = start_expecting_exit(initialized_node, initial_cluster_token="another")
    assert code == ExitCode.WRONG_DIRECTORY
    assert "token" in line


def test_initial_cluster_does_not_change_existing_membership(initialized_node: Cluster) -> None:
    """After bootstrap, the Raft log defines the members. The option only supplies addresses."""
    initialized_node.issue("n2", "node")
    two_members = f"n1=127.0.0.1:{initialized_node.nodes['n1'].peer_port},n2=127.0.0.1:9"
    initialized_node.start(initial_cluster=two_members)
    with initialized_node.client() as kv:
        assert [m.name for m in fetch_member_list(kv).members] == ["n1"]
        assert [m.name for m in kv.members().members] == ["n1"]
        kv.put("k", "w")


@pytest.mark.parametrize("file", ["n1.cert", "n1.key", "server.cert", "trust"])
def test_missing_certificate_file_is_reported(single_node: Cluster, file: str) -> None:
    (single_node.certs / file).unlink()
    code, line = start_expecting_exit(single_node)
    assert code == ExitCode.CERTIFICATE
    assert str(single_node.certs / file) in line


def test_hidden_options_for_single_files_replace_certs(single_node: Cluster) -> None:
    certs = single_node.certs
    single_node.serve(
        certs=None,
        peer_cert_file=f"{certs}/n1.cert",
        peer_key_file=f"{certs}/n1.key",
        peer_trusted_ca_file=f"{certs}/trust",
        cert_file=f"{certs}/server.cert",
        key_file=f"{certs}/server.key",
        trusted_ca_file=f"{certs}/trust",
    )


def test_without_certificates_the_error_mentions_insecure(single_node: Cluster) -> None:
    code, line = start_expecting_exit(single_node, certs=None)
    assert code == ExitCode.CERTIFICATE
    assert "--insecure" in line


def test_another_nodes_certificate_is_refused(single_node: Cluster) -> None:
    single_node.issue("n7", "node")
    for suffix in ("cert", "key"):
        (single_node.certs / f"n7.{suffix}").replace(single_node.certs / f"n1.{suffix}")
    code, line = start_expecting_exit(single_node)
    assert code == ExitCode.CERTIFICATE
    assert "n7" in line


@pytest.mark.parametrize("text", ["n1=nowhere:", "n1=a:1,n2=a:1"])
def test_a_malformed_initial_cluster_is_refused(single_node: Cluster, text: str) -> None:
    code, line = start_expecting_exit(single_node, initial_cluster=text)
    assert code == ExitCode.MISCONFIGURED
    assert "--initial-cluster" in line


def test_uncreatable_data_directory_fails_startup(single_node: Cluster) -> None:
    (single_node.directory / "file").write_text("")
    code, line = start_expecting_exit(
        single_node, data_dir=str(single_node.directory / "file" / "data")
    )
    assert code == ExitCode.DISK_UNWRITABLE
    assert str(single_node.directory / "file") in line


def test_limits_that_contradict_each_other_are_refused(single_node: Cluster) -> None:
    code, line = start_expecting_exit(single_node, value_bytes_max="1000")
    assert code == ExitCode.MISCONFIGURED
    assert "value-bytes-max" in line


def test_options_can_come_from_the_environment_and_dotenv(
    single_node: Cluster, tmp_path: Path
) -> None:
    (tmp_path / ".env").write_text("DKV_INITIAL_CLUSTER=broken\nDKV_NAME=from-dotenv\n")
    result = subprocess.run(
        [sys.executable, "-m", "dkv_cli.node.main", "--insecure", "--env-file=.env"],
        capture_output=True,
        text=True,
        check=False,
        cwd=tmp_path,
        env=os.environ | {"DKV_INITIAL_CLUSTER": "n1=also broken"},
    )
    assert result.returncode == ExitCode.MISCONFIGURED
    # The environment takes precedence over .env.
    assert "also broken" in result.stderr


def test_dkv_without_options_shows_three_ways_to_start(tmp_path: Path) -> None:
    result = subprocess.run(
        [sys.executable, "-m", "dkv_cli.node.main"],
        capture_output=True,
        text=True,
        check=False,
        cwd=tmp_path,
    )
    assert result.returncode == 0
    assert all(hint in result.stdout for hint in ("--insecure", "dkv local", "make compose-up"))
